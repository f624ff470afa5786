"""Random handlers have the steps, children, output and result that they would have if their waits blocked.

A seed repeats a program, but not the timing of its branches. Each test begins at another seed, unless
``--program-seed N`` is given; with ``--programs 1``, that repeats one program.
"""

import os
import random
import signal
from itertools import filterfalse

import pytest

from chronosd import Client, Worker
from chronosd.testing import RecordingClient
from tests.support.differential import jobs
from tests.support.differential.cancelling import Cancellations, holding, may_hang
from tests.support.differential.comparison import Comparison, report
from tests.support.differential.output import OutputComparison
from tests.support.differential.programs import generate
from tests.support.differential.stopping import Stops, leaves_branches_running
from tests.support.waiting import LONG_S, wait_until

CONFIG = {
    "handlers": [jobs.__name__],
    "forward_interval": "20ms",
    "max_crashes": 1000,
    "retry": {"base": "10ms", "cap": "50ms"},
    "log": {"format": "json"},
}
PROGRAMS_PER_KILL = 10


@pytest.fixture
def check(request):
    """Compares ``count`` programs from the seed ``first``, or as the options say. Returns how many."""

    def check(comparison, *, first, count, **options):
        chosen = request.config.getoption("--program-seed")
        first = first if chosen is None else chosen
        seeds = range(first, first + (request.config.getoption("--programs") or count))
        if found := comparison.disagreements(generate(seed, **options) for seed in seeds):
            pytest.fail(report(found), pytrace=False)
        return len(seeds)

    return check


def killer(running, killed):
    """Returns a callback that kills a worker after every few programs, and adds its pid to ``killed``."""

    def kill(ended):
        if ended % PROGRAMS_PER_KILL == 1:
            pid = random.choice(wait_until(lambda: [*set(running.worker_pids()) - killed]))
            killed.add(pid)
            os.kill(pid, signal.SIGKILL)

    return kill


@pytest.mark.slow(in_gate=True)
def test_a_daemon_agrees_with_blocking_waits(check, daemon, client, tmp_path):
    running = daemon(config=CONFIG).start()
    check(Comparison(client, tmp_path), first=0, count=30)
    unhandled = running.log_records("unhandled exception in event loop")
    assert [one for one in unhandled if "Sleep" in one["error"]] == []


@pytest.mark.slow(in_gate=True)
def test_kills_repeat_only_the_calls_in_flight(check, daemon, client, tmp_path):
    killed = set()
    kill = killer(daemon(config=CONFIG, workers=2).start(), killed)
    comparison = Comparison(client, tmp_path, max_retry=1000, killed=killed, after_program=kill)
    check(comparison, first=1000, count=80)


@pytest.mark.slow(in_gate=True)
def test_the_output_is_that_of_an_uninterrupted_run(check, daemon, client, inspector, tmp_path):
    killed = set()
    kill = killer(daemon(config=CONFIG, workers=2).start(), killed)
    comparison = OutputComparison(
        client, tmp_path, max_retry=1000, killed=killed, after_program=kill, inspector=inspector
    )
    count = check(comparison, first=7000, count=40, has_output=True)
    assert comparison.compared >= count // 3


def test_only_a_clean_up_follows_a_cancellation(request, daemon, client, inspector, redis, tmp_path):
    daemon(config=CONFIG).start()
    first = request.config.getoption("--program-seed") or 5000
    seeds = range(first, first + (request.config.getoption("--programs") or 40))
    programs = filterfalse(may_hang, map(generate, seeds))
    cancellations = Cancellations(client, inspector, redis, tmp_path)
    cancellations.run(holding(program) if program.seed % 2 else program for program in programs)
    cancellations.rerun_all()
    if found := cancellations.disagreements():
        pytest.fail(report(found), pytrace=False)
    assert cancellations.waiting_count >= min(10, len(seeds) // 4)


@pytest.mark.slow(in_gate=True)
def test_no_work_follows_its_clean_up(request, daemon, client, inspector, tmp_path):
    running = daemon(config=CONFIG, shutdown_timeout="10ms", concurrency=64).start()

    def restart():
        running.stop()
        running.start()

    first = request.config.getoption("--program-seed") or 6000
    seeds = range(first, first + (request.config.getoption("--programs") or 45))
    programs = filterfalse(leaves_branches_running, filterfalse(may_hang, map(generate, seeds)))
    if found := Stops(client, inspector, tmp_path, restart).disagreements(programs):
        pytest.fail(report(found), pytrace=False)


@pytest.mark.slow
def test_a_cluster_agrees_with_blocking_waits(check, daemon, cluster, namespace, tmp_path):
    queues = [cluster.queue_on(node) for node in cluster.primaries[:2]]
    daemon(config=CONFIG, redis_url=cluster.url, queues=dict.fromkeys(queues, 1)).start()
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        check(Comparison(client, tmp_path, *queues), first=2000, count=60)


@pytest.mark.slow
def test_a_worker_in_the_process_agrees_with_blocking_waits(check, client, redis_url, namespace, tmp_path):
    with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace, forward_interval="20ms"):
        check(Comparison(client, tmp_path), first=3000, count=60)


@pytest.mark.parametrize("has_config", [True, False])
def test_the_inline_client_agrees_with_blocking_waits(check, daemon, tmp_path, has_config):
    path = daemon(config=CONFIG).config_path
    with (
        RecordingClient.from_config(path, inline=True)
        if has_config
        else RecordingClient(inline=True) as client
    ):
        # Time does not pass for inline tasks.
        check(Comparison(client, tmp_path), first=4000 + 500 * has_config, count=40, has_timers=False)
