"""What daemons write for the console while there is one: what they do, and what has ended."""

import json
import time
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest

from chronosd import Inspector
from chronosd.broker import server
from chronosd.broker.admin.daemons import (
    Daemon,
    DaemonWorker,
    RunningTask,
    publish_daemon,
)
from chronosd.broker.admin.history import Counts, Finished, HistoryPoint, add_history, read_history
from chronosd.broker.keys import Namespace
from chronosd.ipc.board import Cell
from chronosd.ipc.metrics import PROCESSED, CountedOutcome
from chronosd.supervisor.maintenance.announcer import ConsoleData
from chronosd.supervisor.maintenance.counters import Totals
from tests.support.interfaces.views import page
from tests.support.queues.bench import Bench


def add(bench: Bench, daemon: str, minute: int, **counts: Counter[str] | Counter[float]) -> None:
    for command in add_history(bench.namespace, daemon, minute, Counts(**counts)):  # type: ignore[arg-type]
        bench.run(command)


def test_the_history_is_the_sum_over_all_daemons_and_counts_a_repeated_call_once(
    bench: Bench, inspector: Inspector
) -> None:
    now = bench.run(server.time())
    minute = int(now) // 60 - 5
    for daemon in ("a-1", "b-1", "b-1"):
        add(
            bench,
            daemon,
            minute,
            ended=Counter({"mail": 10, "a:b c ended 5": 1, "": 2}),
            failed=Counter({"mail": 3}),
            waits=Counter({0.025: 9, 0.5: 4, float("inf"): 1}),
        )
    add(bench, "a-1", minute + 2)
    points = inspector.history()
    assert 58 <= len(points) <= 60
    assert [point.at for point in points] == [points[0].at + 60 * i for i in range(len(points))]
    busy, *_ = [point for point in points if point.at == minute * 60]
    assert busy.ended == {"mail": 20, "a:b c ended 5": 2, "": 4}
    assert (busy.failed, busy.is_known) == ({"mail": 6}, True)
    assert (busy.wait_s(0.5), busy.wait_s(0.9), busy.wait_s(0.99)) == (0.025, 0.5, float("inf"))
    idle = HistoryPoint(at=(minute + 2) * 60, is_known=True)
    assert points[points.index(busy) + 1 :][:2] == (HistoryPoint(at=(minute + 1) * 60), idle)
    assert idle.wait_s(0.5) is None


def test_a_longer_history_has_a_point_for_every_quarter_of_an_hour(
    bench: Bench, inspector: Inspector
) -> None:
    now = bench.run(server.time())
    quarter = int(now - 7200) // 900 * 15
    for minute in (quarter, quarter + 14, quarter + 15):
        add(bench, "a-1", minute, ended=Counter(mail=1))
    for since in (now - 86400, now - 7 * 86400, 0.0):
        points = inspector.history(since)
        assert {point.seconds for point in points} == {900}
        found = {point.at // 60: point.ended["mail"] for point in points if point.ended}
        assert found == {quarter: 2, quarter + 15: 1}
    assert len(points) in (8 * 96 - 1, 8 * 96)  # a quarter that has just ended is not complete yet


def test_several_minutes_that_are_sent_again_count_once(bench: Bench, inspector: Inspector) -> None:
    """Only a repetition of the newest was noticed: after an outage the charts showed too many tasks."""
    first = int(bench.run(server.time())) // 60 - 5
    for minute in (first, first + 1, first, first + 1):
        add(bench, "a-1", minute, ended=Counter(mail=1))
    assert [point.ended["mail"] for point in inspector.history() if point.is_known] == [1, 1]


def test_other_threads_may_add_to_the_minutes_that_are_remembered() -> None:
    """The threads of a console share an inspector: a chart could be missing if two read at once."""
    finished: Finished = {}

    class Key(tuple[int, int]):
        """Whoever looks at it finds another key added."""

        def __getitem__(self, place: Any) -> Any:
            finished[60, len(finished)] = {}
            return super().__getitem__(place)

    finished[Key((60, 0))] = {}
    steps = read_history(Namespace("n"), None, finished)
    next(steps)
    steps.send([1e9])
    assert len(finished) == 1


def test_a_chart_goes_on_after_the_clock_was_set_back(bench: Bench) -> None:
    """By the clock before, the hour was over: what was known of it then was never read again."""
    minute = int(bench.run(server.time())) // 60 - 2
    add(bench, "a-1", minute, ended=Counter({"mail": 1}))
    finished: Finished = {(60, minute // 60 * 3600): {}}
    points = bench.runner.drive(read_history(bench.namespace, None, finished))
    assert [point.at for point in points if point.is_known] == [minute * 60]


def test_the_history_expires(bench: Bench) -> None:
    minute = int(time.time()) // 60
    add(bench, "a-1", minute, ended=Counter(mail=1))
    keys = sorted(bench.redis.scan_iter(match=f"{bench.namespace.prefix}:history:*"))
    hours = [bench.redis.ttl(key) / 3600 for key in keys]
    assert [round(one) for one in hours] == [7, 9 * 24] or [round(one) for one in hours] == [9 * 24, 7]


def test_daemons_say_what_they_do_and_older_ones_only_their_name(bench: Bench, inspector: Inspector) -> None:
    task = RunningTask("mail", "1-1", 1000.5, None)
    worker = DaemonWorker(1, 42, "running", "fetching", 60.0, 1 << 20, 0.001, 1, (task,))
    new = Daemon("new-1", "running", queues=("mail",), ready=1, target=1, workers=(worker,))
    bench.run(publish_daemon(bench.namespace, new))
    for name in ("new-1", "old-1", "odd-1"):
        bench.run(server.announce(bench.namespace, name, 30.0, ["mail"]))
    bench.redis.set(bench.namespace.daemon("odd-1"), '{"workers": 5')
    assert inspector.daemons() == (new, Daemon("odd-1"), Daemon("old-1"))
    assert (new.host, new.active) == ("new", 1)
    assert 0 < bench.redis.ttl(bench.namespace.daemon("new-1")) <= 3600


@pytest.mark.parametrize(("workers", "listed"), [(4, 50), (20, 16), (60, 5), (300, 0)])
def test_what_a_large_daemon_says_is_shortened(
    bench: Bench, inspector: Inspector, workers: int, listed: int
) -> None:
    task = RunningTask("mail", "1766412000000-12", 1766412000.123, 1766412060.123)
    one = DaemonWorker(1, 4_000_000, "running", "fetching", 864000.1, 100 << 20, 0.001, 64, (task,) * 50)
    bench.run(publish_daemon(bench.namespace, Daemon("big-1", workers=(one,) * workers)))
    bench.run(server.announce(bench.namespace, "big-1", 30.0))
    assert bench.redis.strlen(bench.namespace.daemon("big-1")) <= 64_000
    (found,) = inspector.daemons()
    assert found.active == 64 * workers
    assert {len(worker.tasks) for worker in found.workers} == {listed}


def test_a_console_is_known_for_an_hour(bench: Bench) -> None:
    def announce(has_console: bool = False) -> bool:
        return bench.run(server.announce(bench.namespace, "a-1", 30.0, has_console=has_console)).has_console

    assert [announce(), announce(has_console=True), announce()] == [False, True, True]
    for member, at in bench.redis.zrange(bench.namespace.daemons, 0, -1, withscores=True):
        bench.redis.zadd(bench.namespace.daemons, {member: at - 3700})
    assert announce() is False


# -- what a daemon adds -----------------------------------------------------------------------------------


class Supervised:
    """The counters of a daemon, and what it writes of them."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        self.totals = Totals()
        self.data = ConsoleData(bench.namespace, "a-1", lambda: self.totals.values(()))

    def end(self, queue: str, how: CountedOutcome = CountedOutcome.SUCCEEDED, n: int = 1) -> None:
        self.totals.add(PROCESSED, queue, "k", how.label, n=n)

    def announce(self, minute: float, *, is_answered: bool = True) -> None:
        """What follows an announcement at this minute since 1970."""
        replies = self.bench.runner.run_many(self.data.commands(minute * 60))
        if is_answered:
            self.data.confirm(replies)

    def written(self) -> dict[str, int]:
        """What ended by minute and queue, as ``12 mail``, in the hour after 1970 began."""
        fields = self.bench.redis.hgetall(self.bench.namespace.history(60, 0))
        counts = {name.decode(): int(count) for name, count in fields.items() if b" ended " in name}
        return {name.replace("ended ", ""): count for name, count in counts.items()}


@pytest.fixture
def supervised(bench: Bench) -> Supervised:
    return Supervised(bench)


def test_each_minute_has_what_ended_since_the_last_one(supervised: Supervised) -> None:
    supervised.end("mail", n=3)
    supervised.announce(10)
    supervised.end("mail", CountedOutcome.RETRIED)
    supervised.end("mail", CountedOutcome.POSTPONED)
    supervised.end("mail", CountedOutcome.LOST)
    supervised.announce(10.9)
    assert supervised.written() == {"10 mail": 4}
    supervised.announce(11)
    supervised.announce(11.5)
    supervised.end("other")
    supervised.announce(12.1)
    assert supervised.written() == {"10 mail": 4, "11 other": 1}


def test_no_count_is_lost_when_the_clock_is_set_back(supervised: Supervised) -> None:
    supervised.announce(10)
    for minute in (10.5, 10.2, 8.5, 8.6):
        supervised.end("mail")
        supervised.announce(minute)
    assert supervised.written() == {"10 mail": 2, "8 mail": 2}


def test_an_idle_daemon_adds_to_the_history_once_a_minute(supervised: Supervised) -> None:
    supervised.end("mail")
    for at in (600, 605):
        supervised.announce(at / 60)
    sent = {}
    for at in range(610, 730, 5):
        sent[at] = len(supervised.data.commands(at))
        supervised.data.confirm([])
    assert {at: count for at, count in sent.items() if count != 1} == {660: 3, 720: 3}


def test_rejected_reports_grow_only_once_a_minute_and_are_added_later(supervised: Supervised) -> None:
    supervised.announce(10)
    for at in range(605, 725, 5):
        supervised.end("mail")
        commands = supervised.data.commands(at)
    assert len(commands) == 1 + 2 * 3
    supervised.announce(12.1)
    assert supervised.written() == {"10 mail": 12, "11 mail": 12}


def test_what_ended_before_there_was_a_console_is_not_added(supervised: Supervised) -> None:
    supervised.end("mail", n=1000)
    supervised.data.stop()
    supervised.announce(10)
    supervised.end("mail")
    supervised.announce(11)
    assert supervised.written() == {"10 mail": 1}


def test_a_minute_whose_reply_was_lost_is_sent_again_and_added_once(supervised: Supervised) -> None:
    supervised.announce(10)
    supervised.end("mail", n=5)
    supervised.announce(11, is_answered=False)
    supervised.end("mail")
    supervised.announce(11.5)
    supervised.announce(12)
    assert supervised.written() == {"10 mail": 5, "11 mail": 1}


def test_queues_beyond_the_first_fifty_are_counted_together(supervised: Supervised) -> None:
    supervised.announce(10)
    for i in range(60):
        supervised.end(f"q{i:02}")
    supervised.announce(11)
    assert len(supervised.written()) == 51
    assert supervised.written()["10 "] == 10


@pytest.mark.parametrize("before", [(), (1000,)], ids=["always", "after the clock was set back"])
def test_a_daemon_says_how_many_tasks_end_per_minute(
    supervised: Supervised, inspector: Inspector, before: tuple[int, ...]
) -> None:
    for minute in before:
        supervised.announce(minute)
    for at in range(20):
        supervised.announce(10 + at / 12)
        supervised.end("mail", n=10)
    supervised.bench.run(server.announce(supervised.bench.namespace, "a-1", 30.0))
    (found,) = inspector.daemons()
    assert found.per_minute == 120.0


def test_a_report_of_the_cpu_limit_does_not_distort_the_rate_in_a_later_console(supervised):
    bench = supervised.bench
    cells = {Cell.CPU_LIMITED: 1, Cell.MEMORY_LIMITED: 0}
    limited = SimpleNamespace(board=SimpleNamespace(cells=cells, queues=["mail"]))
    supervised.data = ConsoleData(bench.namespace, "a-1", lambda: supervised.totals.values(()), [limited])
    supervised.end("mail", n=1000)
    supervised.data.stop()
    bench.runner.run_many(supervised.data.state_commands(595))
    supervised.announce(10)
    written = json.loads(bench.redis.get(bench.namespace.daemon("a-1")))
    assert (written["per_minute"], written["cpu_limited"]) == (0, ["mail"])


@pytest.mark.parametrize("is_limited", [False, True])
def test_the_overview_says_that_a_daemon_holds_tasks_back_for_memory(supervised, bench_url, is_limited):
    bench = supervised.bench
    cells = {Cell.CPU_LIMITED: 0, Cell.MEMORY_LIMITED: is_limited}
    worker = SimpleNamespace(board=SimpleNamespace(cells=cells, queues=["mail"]))
    supervised.data = ConsoleData(bench.namespace, "a-1", lambda: supervised.totals.values(()), [worker])
    supervised.announce(10)
    bench.run(server.announce(bench.namespace, "a-1", 30.0))
    assert ("lack of memory" in page(bench_url, bench.namespace.prefix, "/")) == is_limited
