"""The page of a kind: its charts, errors, options and records."""

import asyncio
import os
import re
import signal
from pathlib import Path
from urllib.parse import unquote

import pytest

from chronosd import Inspector, State
from chronosd.broker import server
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.keys import Namespace
from chronosd.broker.message import encode as encode_message
from chronosd.inspector.ended import before
from chronosd.web.console.render import encode
from tests.support.interfaces.views import get_complete, page, visitor
from tests.support.queues.bench import Bench
from tests.support.queues.ended import add, record
from tests.support.servers.cluster import Cluster
from tests.support.waiting import wait_until


def section(text: str, name: str) -> str:
    return text.partition(f'<section id="{name}">')[2].partition("</section>")[0]


@pytest.mark.parametrize("kind", ["resize", "<b>a/b</b>", ".."])
def test_the_charts_show_the_counts_and_starts_that_an_earlier_release_has_stored(
    bench: Bench, bench_url: str, kind: str
) -> None:
    hour = (int(bench.run(server.time())) // 3600 - 1) * 3600
    fields = {
        "3 reports": 12,
        "3 ended mail": 36,
        f"kind 3 {kind}": "30 0 1920 30",
        "kind 3 other": "6 6 6 6",
        "30 reports": 12,
        f"30 began {hour + 1801}.5": 1,
        "40 reports": 12,
        "40 ended mail": 10,
        f"kind 40 {kind}": "10 2 2080 10",
    }
    bench.redis.hset(bench.namespace.history(60, hour), mapping=fields)
    text = page(bench_url, bench.namespace.prefix, f"/kinds/{unquote(encode(kind))}?hours=3")
    assert re.findall(r'class="big now"><b>(.*?)</b> <span class="dim">(.*?)<', text)[2] == ("100ms", "mean")
    for part in ("40 in total", "per minute, 5.0%", "highest 208ms"):
        assert part in text
    assert text.count('<line class="mark"') == 3
    assert "<b>a/b" not in text


def test_it_shows_the_declared_options_but_no_default_of_a_parameter(bench: Bench, bench_url: str) -> None:
    secret = {"token": "hunter2"}
    options = {"unique": 300.0, "queue": "<q>", "discard": True}
    declared = PublishedKind(options, ["key"], ["token"], secret, {"defaults": secret})
    bench.run(Publication(bench.namespace, ["mail"], {"k": declared}).store())
    text = page(bench_url, bench.namespace.prefix, "/kinds/k")
    assert re.findall(r"<dt>(.*?)<dd>([^<]*)", section(text, "options")) == [
        ("discard", "true"),
        ("key", "computed in Python"),
        ("queue", "&lt;q&gt;"),
        ("unique", "5m"),
    ]
    assert "hunter2" not in text
    assert "No daemon has announced a handler" in page(bench_url, bench.namespace.prefix, "/kinds/unknown")


def test_it_lists_only_the_records_of_its_kind(bench: Bench, bench_url: str) -> None:
    add(bench, [record("ours", kind="k"), record("theirs", kind="k2")])
    records = section(page(bench_url, bench.namespace.prefix, "/kinds/k"), "records")
    assert re.findall(r"id=(\w+)\"", records) == ["ours"]


@pytest.mark.parametrize(("state", "name"), [(State.RETRY, "retries"), (State.ARCHIVED, "dead")])
def test_it_lists_only_the_errors_of_its_kind(bench: Bench, bench_url: str, state: State, name: str) -> None:
    now = bench.run(server.time())
    bench.redis.sadd(bench.namespace.queues, bench.queue.name)
    for kind, error in (("k", "KeyError: <ours>"), ("k2", "OSError: theirs")):
        message = bench.message(kind, kind=kind, retried=3, max_retry=25, last_err=error)
        bench.redis.hset(
            bench.queue.task(kind), mapping={"msg": encode_message(message, state), "state": int(state)}
        )
        bench.redis.zadd(getattr(bench.queue, state.label), {kind: now})
    errors = section(page(bench_url, bench.namespace.prefix, "/kinds/k"), name)
    assert "KeyError: &lt;ours&gt;" in errors
    assert "theirs" not in errors
    assert state is State.ARCHIVED or "queues/q?state=retry&amp;kind=k" in errors


def test_the_navigation_highlights_the_kinds(bench: Bench, bench_url: str) -> None:
    text = page(bench_url, bench.namespace.prefix, "/kinds/k")
    assert re.findall(r'<a href="[./]*(\w*)" aria-current', text.partition("</nav>")[0]) == ["kinds"]


def test_the_search_for_a_rare_kind_can_begin_in_the_past(bench: Bench, inspector: Inspector) -> None:
    for second, task_id in enumerate(("older", "wanted", "newer"), 1_800_000_000):
        bench.redis.xadd(bench.queue.ended, {"records": record(task_id)}, f"{second}000-7")
    found = inspector.ended_tasks("q", after=before(1_800_000_001))
    assert (sorted(task.id for task in found.tasks), found.seen) == (["older", "wanted"], 2)


@pytest.mark.slow
def test_the_page_has_the_records_of_the_other_nodes_while_one_is_frozen(tmp_path: Path) -> None:
    with Cluster(tmp_path, extra_args=["--cluster-require-full-coverage", "no"]) as cluster:
        _, frozen, healthy = cluster.primaries
        namespace = Namespace(cluster.namespace_with(frozen, 0))
        queues = [cluster.queue_on(node) for node in (frozen, healthy)]
        cluster.primary_of(namespace.queues).redis.sadd(namespace.queues, *queues)
        healthy.redis.xadd(namespace.queue(queues[1]).ended, {"records": record("ours", kind="k")})
        browser = visitor(cluster.url, namespace.prefix)
        os.kill(frozen.server.pid, signal.SIGSTOP)
        try:
            wait_until(lambda: "id=ours" in asyncio.run(get_complete(browser, "/kinds/k")).text)
        finally:
            os.kill(frozen.server.pid, signal.SIGCONT)
