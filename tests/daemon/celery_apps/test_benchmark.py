"""The benchmark behind the table on the page "celery" still runs."""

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
