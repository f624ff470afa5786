"""The supervisor reads the queues: for the web process, and to warn of those that no daemon serves."""

import json

import pytest

from chronosd.broker import server
from chronosd.broker.tasks import limits, maintenance
from chronosd.supervisor.maintenance.queue_metrics import QueueMetrics, QueueSnapshot, Unserved
from tests.support.queues.bench import Bench, Bencher


def read(bench: Bench, *served: str, is_wanted: bool = True) -> dict[str, QueueSnapshot]:
    metrics = QueueMetrics(bench.namespace, served, is_wanted, Unserved())
    done = bench.runner.drive(metrics.run_once())
    assert done.errors == {}
    return {gauge.stats.queue: gauge for gauge in metrics.queues}


def register(bench: Bench) -> None:
    bench.redis.sadd(bench.namespace.queues, bench.queue.name)


def test_every_queue_is_counted_by_state_with_its_pauses_and_its_ages(bench: Bench, other: Bench) -> None:
    register(other)
    bench.group()
    bench.add("a", "b", "c")
    bench.add("later", delay_ms=60_000)
    bench.fetch(count=1)
    bench.run(limits.pause(bench.namespace, "q"))
    found = read(bench, "q")
    stats = found["q"].stats
    assert (stats.pending, stats.active, stats.scheduled, stats.archived) == (2, 1, 1, 0)
    assert (stats.paused, found["other"].stats.paused) == (True, False)
    assert stats.oldest_pending_s is not None
    assert found["q"].oldest_pending_idle_s is not None
    assert (found["other"].stats.oldest_pending_s, found["other"].oldest_pending_idle_s) == (None, None)
    assert (found["q"].is_served_here, found["other"].is_served_here) == (True, False)


def test_a_name_that_no_client_takes_is_no_queue(bench: Bench) -> None:
    """One of 9 MB made what the web process reads too long: `/readyz` failed, and the metrics stood still."""
    register(bench)
    bench.redis.sadd(bench.namespace.queues, "x" * (9 << 20), "white space")
    assert list(read(bench, "q")) == ["q"]


def test_the_oldest_lease_is_as_young_as_its_last_renewal(bench: Bench) -> None:
    run = bench.take()
    bench.redis.xclaim(bench.queue.stream, "chronos", "c1", 0, [run.entry], idle=90_000, justid=True)
    assert 90 <= (read(bench, "q")["q"].oldest_pending_idle_s or 0) < 120
    bench.run(maintenance.renew_leases(bench.queue, "c1", [run.entry.decode()], lock_s=1.0))
    assert (read(bench, "q")["q"].oldest_pending_idle_s or 0) < 60


def test_a_queue_is_unserved_if_tasks_wait_and_no_daemon_has_announced_it_or_asked_for_a_minute(
    bencher: Bencher, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One whose workers were all busy with tasks of another queue counted as unserved, one that had only
    delayed tasks did not."""
    names = ("ours", "empty", "alone", "elsewhere", "announced", "paused", "delayed")
    ours, empty, alone, elsewhere, announced, paused, delayed = map(bencher, names)
    for one in (ours, empty, alone, elsewhere, announced, paused, delayed):
        register(one)
    for one in (ours, alone, elsewhere, announced, paused):
        one.group()
        one.add("a", "b")
    delayed.add("later", delay_ms=60_000)
    ours.run(server.announce(ours.namespace, "another", 30.0, ["announced"]))
    ours.run(limits.pause(ours.namespace, "paused"))
    elsewhere.fetch("of-another-host", count=1)

    def unserved() -> set[str]:
        return {name for name, gauge in read(ours, "ours").items() if gauge.is_unserved}

    assert unserved() == {"alone", "delayed"}
    monkeypatch.setattr("chronosd.supervisor.maintenance.queue_metrics._FETCHED_FROM_S", -1.0)
    assert unserved() == {"alone", "delayed", "elsewhere"}


def test_without_a_web_process_only_queues_that_no_daemon_serves_are_read(bencher: Bencher) -> None:
    ours, elsewhere, alone = map(bencher, ("ours", "elsewhere", "alone"))
    for one in (ours, elsewhere, alone):
        one.add("a")
        register(one)
    ours.run(server.announce(ours.namespace, "another", 30.0, ["elsewhere"]))
    assert set(read(ours, "ours", is_wanted=False)) == {"alone"}


def test_tasks_in_a_queue_that_no_daemon_serves_are_logged_once_until_that_changes(
    bench: Bench, capfd: pytest.CaptureFixture[str]
) -> None:
    """A task without a queue went to ``default``, which no file named: it waited, and no log said so."""
    register(bench)
    bench.add("a", "b")
    now = 0.0
    unserved = Unserved()

    def look(*served: str) -> list[tuple[str, str]]:
        nonlocal now
        now += 20
        metrics = QueueMetrics(
            bench.namespace, served, False, unserved, clock=lambda: now
        )  # as after a reload
        bench.runner.drive(metrics.run_once())
        lines = map(json.loads, capfd.readouterr().err.splitlines())
        return [(line["event"], line["queue"]) for line in lines]

    begins = ("tasks wait in a queue that no daemon serves", "q")
    assert [look(), look(), look(), look()] == [[], [], [begins], []], "not while a daemon may be restarting"
    assert look("q") == [("queue is served, or empty", "q")]
    assert [look(), look(), look(), look()] == [[], [], [begins], []]


def test_thousands_of_queues_that_are_not_served_here_make_no_thousands_of_series(bench: Bench) -> None:
    bench.redis.sadd(bench.namespace.queues, *(f"tenant:{i}" for i in range(3000)), "bad{name}")
    found = read(bench, "q", "r")
    assert len(found) == 202
    assert {"q", "r"} <= set(found)
