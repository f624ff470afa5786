"""The page History, and the records on the page Find."""

import html
import re
from datetime import datetime
from urllib.parse import quote

import pytest

from tests.support.interfaces import views
from tests.support.queues.ended import add, record

MARKUP = '<script>alert("x")</script>'


@pytest.fixture
def page(bench, bench_url):
    return lambda path: views.page(bench_url, bench.namespace.prefix, path)


def rows(text):
    return re.findall(r'<tr id="r-[^/]+/([^/]+)/', text)


def next_link(text):
    return html.unescape(re.search(r'href="([^"]+)" rel="next"', text)[1])


def test_the_page_filters_records_and_links_those_that_are_stored(bench, other, page):
    add(bench, [record("a", ended_at=1e9, args="acme"), record("b", kind="ship", outcome="archived")])
    add(other, [record("c")])
    bench.add("b")
    assert rows(page("/history")) == ["c", "b", "a"]
    assert re.findall(r'href="\./(tasks/[^"]+)"', page("/history")) == ["tasks/q/b"]
    filters = {"queue=other": "c", "kind=ship": "b", "outcome=archived": "b", "text=ACME": "a"}
    for query, expected in (
        filters | {"since=2020-01-01T00:00": "cb", "until=2020-01-01T00:00": "a"}
    ).items():
        assert rows(page(f"/history?{query}")) == list(expected), query


def test_until_includes_its_own_minute(bench, page):
    nine = datetime(2026, 3, 1, 9).timestamp()
    add(bench, [record(str(after_s), ended_at=nine + after_s) for after_s in (-0.001, 0, 59.999, 60)])
    assert rows(page("/history?since=2026-03-01T09:00&until=2026-03-01T09:00")) == ["59.999", "0"]


@pytest.mark.parametrize("shown", ['"order":50', '"order": 50', r"\x1b[31mcard", "card declined by"])
def test_a_record_is_found_by_a_text_as_a_page_shows_it(bench, page, shown):
    wanted = record(
        "wanted", args='{"order":50}', outcome="archived", ending="\x1b[31mcard declined\n  by us"
    )
    add(bench, [wanted, record("other", args='{"order":5,"n":50}', ending="declined by card")])
    assert rows(page(f"/history?text={quote(shown)}")) == ["wanted"]


def test_the_next_page_keeps_the_filter(bench, page):
    add(bench, [record(str(n), ended_at=float(n), kind="ab"[n % 2]) for n in range(110)])
    first = page("/history?kind=a")
    assert len(rows(first)) == 50
    assert rows(page(f"/history{next_link(first)}")) == ["8", "6", "4", "2", "0"]


@pytest.mark.parametrize(
    "path", ["/history", "/history?queue=q&id=a", "/find?q=alert", "/history?text=alert"]
)
def test_every_text_of_a_record_stays_text(bench, page, path):
    texts = dict.fromkeys(("kind", "outcome", "worker", "key", "args", "ending"), MARKUP)
    add(bench, [record("a", **texts), record(MARKUP)])
    text = page(path)
    assert "&lt;script&gt;alert" in text
    assert "<script>" not in text


def test_find_lists_records_and_never_only_says_that_nothing_was_found(bench, page):
    assert "add <code>history: {keep: 1d}</code> to chronos.yaml" in page("/find?q=acme")
    add(bench, [record("a", args="acme")])
    found = page("/find?q=acme")
    assert "<h1>1 record with “acme”</h1>" in found
    assert rows(found) == ["a"]
    assert "Searched 1 record, back to " in page("/find?q=globex")


def test_the_heading_counts_the_records_while_the_search_of_stored_tasks_continues(bench, page):
    bench.add(*(f"acme{n}" for n in range(101)))
    add(bench, [record("a", args="acme")])
    text = page("/find?q=acme")
    while 'rel="next"' in text:
        text = page(f"/find{next_link(text)}")
    assert "<h1>101 tasks and 1 record with “acme”</h1>" in text


def test_find_says_so_if_the_history_cannot_be_read(bench, page):
    add(bench, [])
    bench.redis.set(bench.queue.ended, "text")
    text = page("/find?q=acme")
    assert "Nothing found so far" in text
    assert "The history could not be read: WRONGTYPE" in text


def test_the_page_of_a_deleted_task_shows_its_record(bench, bench_url, page):
    add(bench, [record("a/1", ending="invoice 7")])
    assert "invoice 7" in page("/tasks/q/a~2F1")
    assert views.visitor(bench_url, bench.namespace.prefix).get("/tasks/q/a").status == 404
