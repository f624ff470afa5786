"""The benchmarks behind the manual's comparisons with Celery still run."""

import re
import subprocess
import sys

import psutil
import pytest

from tests.support.paths import CHECKOUT
from tests.support.processes import gone
from tests.support.waiting import LONG_S, wait_until

COMMAND = [sys.executable, "-m", "tests.bench.celery_faults", "priorities"]


@pytest.mark.slow
def test_the_comparison_with_celery_reports_each_deployment():
    lines = subprocess.check_output(COMMAND, cwd=CHECKOUT, text=True, timeout=LONG_S).splitlines()
    observed = dict(line.strip().split(": ", 1) for line in lines[-3:])
    assert observed["chronosd"] == observed["celery with its remedy"] != observed["celery"]
    assert observed["chronosd"].startswith("levels: 10;")
    assert "  chronos.yaml: defaults" in lines


@pytest.mark.slow
def test_the_comparison_stops_its_servers_when_it_is_terminated():
    with psutil.Popen(COMMAND, cwd=CHECKOUT) as benchmark:
        wait_until(lambda: len(benchmark.children()) > 3)  # three servers and a producer
        children = benchmark.children()
        benchmark.terminate()
        benchmark.wait(LONG_S)
    assert [child for child in children if not gone(child.pid)] == []


def costs(part: str, *options: str) -> list[dict[str, float]]:
    """The figures in each line of a quick run."""
    words = [sys.executable, "-m", "tests.bench.celery_costs", part, "--quick", "--python", sys.executable]
    lines = subprocess.check_output([*words, *options], cwd=CHECKOUT, text=True, timeout=LONG_S).splitlines()
    rows = [re.findall(r"[:;] (\D+) ([\d.]+) \(", line) for line in lines[1:]]
    return [{name: float(value) for name, value in row} for row in rows]


@pytest.mark.slow
def test_the_costs_show_that_a_compressed_backlog_is_the_smallest():
    [row] = costs("bytes")
    assert 1.1 * row["compressed"] < row["celery"] < row["plain"] / 1.1


@pytest.mark.slow
def test_the_costs_count_the_same_bytecodes_for_the_same_source():
    [row] = costs("bytecodes", "--baseline", sys.executable)
    assert row["baseline"] == pytest.approx(row["plain"], rel=0.05)
    assert min(row.values()) > 1_000


@pytest.mark.slow
def test_the_costs_include_the_cpu_time_of_producer_and_server():
    producer, server = costs("cpu")
    assert list(producer) == list(server) == ["celery", "plain", "compressed"]
    assert min(*producer.values(), *server.values()) > 0


@pytest.mark.slow
def test_the_costs_show_the_memory_of_the_console_and_the_gain_of_freezing():
    _, collected = costs("workers")
    assert collected["celery with gc.freeze"] < collected["celery"] - 5
    assert collected["chronosd"] < collected["chronosd with the console"] - 5


@pytest.mark.slow
def test_the_costs_show_that_web_processes_share_a_preloaded_client():
    _, private, _ = costs("web")
    assert private["chronosd"] == pytest.approx(private["celery"], abs=8)


@pytest.mark.slow
def test_the_costs_include_an_idle_deployment():
    cpu, memory, opened = costs("idle")
    assert list(cpu) == list(memory) == ["celery", "chronosd"]
    assert cpu["chronosd"] > 0
    assert min(memory.values()) > 30
    assert opened["chronosd"] > memory["chronosd"] + 10


@pytest.mark.slow
def test_the_costs_include_the_help():
    [row] = costs("help")
    assert list(row) == ["celery", "chronosd"]
    assert min(row.values()) > 0


@pytest.mark.slow
def test_the_costs_include_a_burst():
    before, seconds, after = costs("burst")
    assert before["chronosd"] < before["chronosd without min_workers"]
    assert min(seconds.values()) >= 0.5
    assert after["chronosd"] > before["chronosd"] + 10
