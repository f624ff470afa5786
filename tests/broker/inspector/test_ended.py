"""Searching the history, and what a search says of its reach."""

import random
from pathlib import Path

import pytest

from chronosd.config.load import parse
from chronosd.inspector.ended import OUTCOMES, coverage
from tests.support.queues.ended import add, record


def ids(found):
    return [task.id for task in found.tasks]


def store_at(bench, second, *lines, sequence=0):
    fields = {"from": 0, "to": 0, "values": 1, "records": b"\n".join(lines)}
    bench.redis.xadd(bench.queue.ended, fields, id=f"{second * 1000}-{sequence}")


def config_with(keys):
    text = f"queues: [q]\nhandlers: {{k: m:f}}\n{keys}"
    return parse(text, source="chronos.yaml", base=Path("/"), env={})


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ({}, "cba"),
        ({"text": "STRASSE"}, "a"),
        ({"text": 'to":"r&d'}, "b"),
        ({"text": "timeout"}, "c"),
        ({"text": "web1"}, ""),
        ({"task_id": "a"}, "a"),
        ({"kind": "send"}, "ba"),
        ({"key": 7}, "b"),
        ({"outcome": "archived"}, "c"),
        ({"since": 20}, "cb"),
        ({"until": 20}, "ba"),
        ({"queues": "other"}, "c"),
        ({"kind": "send", "text": "timeout"}, ""),
    ],
)
def test_filters(bench, other, inspector, wanted, expected):
    add(bench, [record("a", ended_at=10.0, ending="Straße")])
    add(bench, [record("b", ended_at=20.0, key="7", args='{"to":"R&D"}')])
    add(other, [record("c", ended_at=30.0, kind="send2", outcome="archived", ending="Timeout")])
    assert ids(inspector.ended_tasks(**wanted)) == list(expected)


def test_the_filter_failed_finds_every_failure(bench, inspector):
    for outcome in OUTCOMES:
        add(bench, [record(outcome, outcome=outcome)])
    assert set(ids(inspector.ended_tasks(outcome="failed"))) == {"archived", "discarded", "failed"}
    assert ids(inspector.ended_tasks(outcome="archived")) == ["archived"]


@pytest.mark.parametrize(("limit", "within_s"), [(37, 1000), (10_000, 0)])
def test_pages_list_each_record_of_all_queues_once_newest_first(bencher, inspector, limit, within_s):
    queues, chance, stored = [bencher(name) for name in ("a", "b:1", "c")], random.Random(1), []
    for second in range(1, 400):
        for bench, share in zip(queues, (0.9, 0.5, 0.02), strict=True):  # the queues have equal entry ids
            if chance.random() < share:
                numbers = range(len(stored), len(stored) + chance.randint(1, 3))
                store_at(bench, second, *(record(str(n), ended_at=float(n)) for n in numbers))
                stored += map(str, numbers)
    names, pages = [bench.queue.name for bench in queues], []
    while not pages or pages[-1].next:
        after = pages[-1].next if pages else ""
        pages.append(inspector.ended_tasks(names, after=after, limit=limit, within_s=within_s))
    assert len(pages) > 2
    assert [task_id for page in pages for task_id in ids(page)] == stored[::-1]
    assert pages[-1].seen == len(stored)


def test_records_that_were_sent_twice_are_listed_once(bench, inspector):
    lines = [record("a"), record("b")]
    add(bench, lines)
    add(bench, lines)
    assert sorted(ids(inspector.ended_tasks())) == ["a", "b"]


@pytest.mark.parametrize("wrong", [{"after": "x"}, {"outcome": "done"}, {"limit": 0}])
def test_a_wrong_argument_is_named(inspector, wrong):
    with pytest.raises(ValueError, match=f"^{next(iter(wrong))}: "):
        inspector.ended_tasks(**wrong)


def test_an_empty_answer_says_how_far_back_each_queue_was_searched(bench, other, inspector):
    store_at(bench, 100, record("a"))
    store_at(bench, 400, record("b"))
    store_at(other, 300, record("c"))

    def said(**wanted):
        return coverage(inspector.ended_tasks(["q", "other", "idle"], task_id="x", **wanted), None, int)

    assert said() == (
        "Searched 3 records, back to 300 in other; 100 in q. There are no records for idle."
        " A missing record does not prove that a task has not run: some tasks leave none."
    )
    assert said(since=200).startswith("Searched 2 records, back to 300 in other; 200 in the other queues.")
    assert said(since=350).startswith("Searched 1 record, back to 350.")


def test_an_empty_history_is_explained_by_what_is_known_of_the_key(inspector):
    found = inspector.ended_tasks()
    unknown, off, on = (
        coverage(found, config, int) for config in (None, config_with(""), config_with("history: {keep: 2h}"))
    )
    assert all("A successful task is deleted" in text for text in (unknown, off, on))
    assert "only if its daemon has the key `history: {keep: 1d}`" in unknown
    assert "add `history: {keep: 1d}` to chronos.yaml" in off
    assert "record it for 2h" in on


def test_a_search_mentions_records_without_values_and_a_key_that_was_removed(bench, inspector):
    add(bench, [record("a"), record("b")], values=False)
    add(bench, [record("c")])
    said = coverage(inspector.ended_tasks(text="acme"), config_with(""), int, has_text=True)
    assert "`values: false`, 2 have no arguments" in said
    assert "chronos.yaml has no key `history`" in said
