"""The console shows the current minute: from the daemons' reports to the charts and the table of kinds."""

import asyncio
import time
from collections import Counter
from pathlib import Path

import pytest

from chronosd.broker import server
from chronosd.broker.admin.history import Counts, LiveHistory, add_history, read_live_history
from chronosd.broker.commands import Operation
from chronosd.config.durations import span
from chronosd.config.load import parse
from chronosd.ipc.metrics import PROCESSED, RELOADS, CountedOutcome
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.supervisor.maintenance.announcer import ConsoleData
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.web.console import history
from chronosd.web.console.kinds import kind_rows
from chronosd.web.console.sources import Sources
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S

HOUR = 1_800_000_000
"""The start of an hour."""


class Reporter:
    """A daemon's counters."""

    def __init__(self, bench: Bench, name: str, at: float) -> None:
        self.bench, self.totals = bench, Totals()
        self.data = ConsoleData(bench.namespace, name, lambda: self.totals.values(()))
        self.announce(at, 0)

    def announce(self, at: float, attempts: int) -> None:
        """Every report arrives twice, as after a lost reply."""
        self.totals.add(PROCESSED, "mail", "send", CountedOutcome.SUCCEEDED.label, n=attempts)
        commands = self.data.commands(at)
        self.data.confirm(self.bench.runner.run_many(commands * 2))


def timeline_at(bench: Bench, now: float, span_s: int = 3600) -> LiveHistory:
    """The history, if the server's clock showed ``now``."""

    def read() -> Operation[LiveHistory]:
        steps = read_live_history(bench.namespace, now - span_s)
        next(steps)
        replies = yield steps.send([now])
        with pytest.raises(StopIteration) as end:
            steps.send(replies)
        return end.value.value

    return bench.runner.drive(read())


@pytest.mark.parametrize("span_s", [3600, 86_400])
@pytest.mark.parametrize("start_s", [-119, -38, -2])
def test_a_steady_load_has_its_count_and_its_rate_from_the_first_report_on(
    bench: Bench, start_s: int, span_s: int
) -> None:
    start = HOUR + start_s
    daemon = Reporter(bench, "a-1", start)
    for reports in range(1, 38):
        daemon.announce(start + 5 * reports, 10)
        live = timeline_at(bench, start + 5 * reports + reports % 5, span_s)
        (kind,) = kind_rows(live)
        assert (kind.attempts, kind.per_minute) == (10 * reports, pytest.approx(120, rel=0.001))
        assert history.of_queues(live)["mail"][0] == pytest.approx(120, rel=0.001)
        chart = history.charts(live, start)[0]
        has_whole_bar = any(point.is_known and point.at >= start for point in live.complete)
        expected = "120 per minute" if has_whole_bar else f"{10 * reports} in {span(5 * reports)}"
        assert f"{chart.now} {chart.unit}" == expected


def test_every_chart_of_the_overview_marks_the_start_and_a_reload(bench: Bench) -> None:
    daemon = Reporter(bench, "a-1", HOUR)
    for at in (60, 120):
        daemon.announce(HOUR + at, 1)
    daemon.totals.add(RELOADS, "success")
    daemon.announce(HOUR + 125, 0)
    assert [chart.marks for chart in history.charts(timeline_at(bench, HOUR + 126), HOUR)] == [(58, 60)] * 3


def test_the_rate_falls_while_an_idle_daemon_adds_nothing(bench: Bench) -> None:
    Reporter(bench, "a-1", HOUR + 10).announce(HOUR + 15, 100)
    rates = [kind_rows(timeline_at(bench, HOUR + at))[0].per_minute for at in (16, 45)]
    assert rates == pytest.approx([1200, 200], rel=0.001)


def test_a_daemon_that_reports_whole_minutes_is_added_to_the_others(bench: Bench) -> None:
    """Version 0.5 does so. Its share of the current minute is missing, which must not lower the rate."""
    daemon = Reporter(bench, "new-1", HOUR)
    for at in range(5, 95, 5):
        daemon.announce(HOUR + at, 10)
    bench.runner.run_many(add_history(bench.namespace, "old-1", HOUR // 60, Counts(Counter(mail=300))))
    live = timeline_at(bench, HOUR + 91)
    assert [point.ended["mail"] for point in (live.complete[-1], *live.current)] == [420, 60]
    assert history.of_queues(live)["mail"][0] == 420


def test_the_console_reads_what_was_reported_just_now(bench: Bench, bench_url: str) -> None:
    text = f"redis: {bench_url}\nnamespace: {bench.namespace.prefix}\nqueues: [mail]\nhandlers: {{k: m:f}}\n"
    config = parse(text, source="chronos.yaml", base=Path("/"), env={})
    now = bench.run(server.time())
    Reporter(bench, "a-1", now - 0.01).announce(now, 7)

    async def read() -> LiveHistory:
        recent = Sources(SharedStatus(), ConsoleSpec(config, bench_url, b"", b"")).history["1"]
        until = time.monotonic() + LONG_S
        while (live := await recent.get()) is None:  # each call waits only briefly
            assert time.monotonic() < until, recent.error
            await asyncio.sleep(0.01)
        return live

    assert [row.attempts for row in kind_rows(asyncio.run(read()))] == [7]
