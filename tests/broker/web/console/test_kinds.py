"""The table of kinds: from the counters of several daemons, through the history, to the page."""

import re

from chronosd import Inspector
from chronosd.broker import server
from chronosd.broker.admin.history import Counts, KindCounts, add_history
from chronosd.inspector.history import LiveHistory
from chronosd.ipc.metrics import DURATION, OTHER, PROCESSED, RELOADS, CountedOutcome
from chronosd.supervisor.maintenance.announcer import ConsoleData
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.web.console.kinds import KindRow, kind_rows
from tests.support.interfaces.views import page
from tests.support.queues.bench import Bench


class Reporter:
    """A daemon's counters, which it reports for minutes in the recent past."""

    def __init__(self, bench: Bench, name: str, minute: int) -> None:
        self.bench, self.minute, self.totals = bench, minute, Totals()
        self.data = ConsoleData(bench.namespace, name, lambda: self.totals.values(()))
        self.report()

    def run(
        self,
        kind: str,
        seconds: float,
        times: int = 1,
        end: CountedOutcome = CountedOutcome.SUCCEEDED,
        queue: str = "mail",
    ) -> None:
        for _ in range(times):
            self.totals.add(PROCESSED, queue, kind, end.label)
            self.totals.observe(DURATION, queue, kind, seconds=seconds)

    def report(self, times: int = 1) -> None:
        commands = self.data.commands(self.minute * 60)
        for _ in range(times):
            self.data.confirm(self.bench.runner.run_many(commands))
        self.minute += 1


def recently(bench: Bench) -> int:
    return int(bench.run(server.time())) // 60 - 10


def test_a_kind_is_summed_over_daemons_queues_and_minutes_and_counted_once(
    bench: Bench, inspector: Inspector
) -> None:
    minute = recently(bench)
    first, second = Reporter(bench, "a-1", minute), Reporter(bench, "b-1", minute)
    first.run("send", 0.2, 50)
    second.run("send", 0.2, 40, queue="bulk")
    second.run("send", 4.0, 5, CountedOutcome.RETRIED)
    second.report(times=2)
    first.report()
    first.run("send", 4.0, 5, CountedOutcome.ARCHIVED)
    first.report()
    assert kind_rows(LiveHistory(inspector.history())) == [KindRow("send", 100, 50.0, 0.1, 0.58, 0.25, 5.0)]


def test_an_error_that_a_celery_task_expects_counts_as_failed(bench: Bench, bench_url: str) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    daemon.run("send", 0.2, 3)
    daemon.run("send", 0.2, 1, CountedOutcome.FAILED)
    daemon.report()
    assert 'data-l="failed">25%' in page(bench_url, bench.namespace.prefix, "/kinds")


def test_only_a_successful_reload_is_counted_and_only_once(bench: Bench, inspector: Inspector) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    for results in ((), ("failure",), ("success", "failure"), ()):
        for result in results:
            daemon.totals.add(RELOADS, result)
        daemon.report(times=2)
    marks = [(point.starts, point.reloads) for point in inspector.history() if point.is_known]
    assert marks == [(1, 0), (0, 0), (0, 1), (0, 0)]


def test_the_column_change_compares_the_sides_of_the_chosen_reload(bench: Bench, bench_url: str) -> None:
    def changes(query: str) -> list[tuple[str, str]]:
        text = page(bench_url, bench.namespace.prefix, f"/kinds?sort=change{query}")
        rows = re.findall(r'<tr id="k-(\w+)".*?<td class="n change"[^>]*>(.*?)</td>', text, re.DOTALL)
        return [(kind, re.sub(r"<.*?>", "", cell.replace('red">', ">!"))) for kind, cell in rows]

    minute = recently(bench)
    daemon = Reporter(bench, "a-1", minute)
    for seconds, failures, reloads in (
        (0.064, 0, 0),
        (9, 0, 1),
        *[(0.185, 4, 0)] * 2,
        (9, 0, 1),
        (0.07, 0, 0),
    ):
        daemon.run("slower", seconds, 20)
        daemon.run("failing", 0.5, 20 - failures)
        daemon.run("failing", 0.5, failures, CountedOutcome.RETRIED)
        daemon.run("brief", seconds / 64, 20)
        daemon.run("rare", seconds)
        daemon.totals.add(RELOADS, "success", n=reloads)
        daemon.report()
    assert dict(changes(""))["slower"] == "185ms → 70ms"
    assert changes(f"&at={(minute + 1) * 60}") == [
        ("failing", "500ms → 500ms !failed 0% → 20%"),
        ("slower", "!64ms → 185ms"),
        ("brief", "1ms → 2.9ms"),
        ("rare", ""),
    ]
    assert f'href="?at={minute * 60}&amp;sort=p99' in page(
        bench_url, bench.namespace.prefix, f"/kinds?at={minute * 60}"
    )


def test_a_change_that_one_slow_attempt_explains_is_not_red(bench: Bench, bench_url: str) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    for last_s, reloads in ((0.2, 0), (0.2, 1), (6.2, 0)):
        daemon.run("send", 0.2, 19)
        daemon.run("send", last_s)
        daemon.totals.add(RELOADS, "success", n=reloads)
        daemon.report()
    assert "<span>200ms → 500ms</span>" in page(bench_url, bench.namespace.prefix, "/kinds")


def test_one_very_slow_attempt_among_forty_is_not_red(bench: Bench, bench_url: str) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    for last_s, reloads in ((0.2, 0), (0.2, 1), (292.2, 0)):
        daemon.run("send", 0.2, 39)
        daemon.run("send", last_s)
        daemon.totals.add(RELOADS, "success", n=reloads)
        daemon.report()
    assert "<span>200ms → 7.5s</span>" in page(bench_url, bench.namespace.prefix, "/kinds")


def test_a_kind_that_has_stopped_since_a_reload_is_marked(bench: Bench, bench_url: str) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    for attempts, reloads in ((30, 0), (0, 1), (0, 0), (0, 0)):
        daemon.run("stopped", 0.2, attempts)
        daemon.run("rare", 0.2, attempts // 10)
        daemon.run("running", 0.2)
        daemon.totals.add(RELOADS, "success", n=reloads)
        daemon.report()
    assert re.findall(r">([^>]*) → none", page(bench_url, bench.namespace.prefix, "/kinds")) == [
        "30 attempts"
    ]


def test_a_row_links_to_the_records_of_its_kind(bench: Bench, bench_url: str) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    daemon.run("r&d", 0.2)
    daemon.report()
    assert 'href="./history?kind=r%26d"' in page(bench_url, bench.namespace.prefix, "/kinds")


def test_the_reports_within_a_minute_do_not_each_name_further_kinds(
    bench: Bench, inspector: Inspector
) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    start, sent = (daemon.minute - 1) * 60, []
    for at in range(5, 70, 5):
        for number in range(40):
            daemon.run(f"k{at}-{number}", 0.1)
        commands = daemon.data.commands(start + at)
        daemon.data.confirm(bench.runner.run_many(commands))
        sent += [at] if len(commands) > 1 else []
    assert sent == [5, 10, 60, 65]
    first, second = (point.kinds for point in inspector.history() if point.is_known)
    assert (len(first), KindCounts.total(first.values()).ended, len(second)) == (80 + 100 + 1, 480, 40)


def test_an_idle_minute_stores_no_kinds(bench: Bench, inspector: Inspector) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    daemon.run("send", 0.2)
    daemon.report()
    daemon.report()
    assert [list(point.kinds) for point in inspector.history() if point.is_known] == [["send"], []]


def test_only_the_busiest_kinds_of_a_minute_are_named(bench: Bench, inspector: Inspector) -> None:
    daemon = Reporter(bench, "a-1", recently(bench))
    for number in range(130):
        daemon.run(f"k{number}", 0.1, 1 if number < 30 else 2)
    daemon.run(OTHER, 0.1, 7)
    daemon.report()
    attempts = {row.kind: row.attempts for row in kind_rows(LiveHistory(inspector.history()))}
    assert attempts == {"": 37} | {f"k{number}": 2 for number in range(30, 130)}


def test_histograms_of_different_lengths_add_up(bench: Bench, inspector: Inspector) -> None:
    minute = recently(bench)
    for daemon, buckets in (("a-1", (1, 2)), ("b-1", (1, 2, 3)), ("c-1", (1,))):
        counts = Counts(kinds={"k": KindCounts(1, 0, 10**12, buckets)})
        bench.runner.run_many(add_history(bench.namespace, daemon, minute, counts))
    (point,) = [point for point in inspector.history() if point.is_known]
    assert point.kinds == {"k": KindCounts(3, 0, 3 * 10**12, (3, 4, 3))}


def test_the_page_sorts_filters_and_says_what_older_daemons_leave_out(bench: Bench, bench_url: str) -> None:
    def kinds(query: str) -> list[str]:
        return re.findall(
            r'href="./kinds/.*?">(.*?)<', page(bench_url, bench.namespace.prefix, f"/kinds{query}")
        )

    minute = recently(bench)
    daemon = Reporter(bench, "a-1", minute)
    daemon.run("send", 0.2, 9)
    daemon.run("<b>", 100_000.0, 1, CountedOutcome.RETRIED)
    daemon.report()
    assert kinds("") == kinds("?sort=nonsense") == ["send", "&lt;b&gt;"]
    assert kinds("?sort=failed") == kinds("?sort=p99") == ["&lt;b&gt;", "send"]
    assert kinds("?filter=SEN") == ["send"]
    text = page(bench_url, bench.namespace.prefix, "/kinds")
    assert "&gt; 1d" in text
