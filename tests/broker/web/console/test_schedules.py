"""The outcome of a schedule's last task, once that task is gone."""

from __future__ import annotations

import html
import re

import pytest

from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.inspector.last_records import Search, continue_searches
from tests.support.interfaces.views import page
from tests.support.queues.ended import add, record
from tests.support.queues.schedules import KIND, make, server_now


@pytest.fixture
def task_id(bench):
    """The id of the last task of a registered schedule."""
    schedule, fired_at = make(), server_now(bench) - 5
    entry = f'{{"kind": "{KIND}", "queue": "q", "spec": "@every 1s", "name": "tick"}}'
    bench.redis.hset(bench.namespace.schedules(""), schedule.id, entry)
    bench.redis.set(bench.namespace.schedule(schedule.id, "q").fired, fired_at)
    return f"{schedule.id}:{fired_at}"


def last_task(bench, url):
    """The text and the link in the column Last task."""
    cell = re.search(r'data-l="last">(.*?) <small', page(url, bench.namespace.prefix, "/schedules"))[1]
    link = re.search(r'href="\.(.*?)"', cell)
    return re.sub(r"<.*?>", "", cell), link and html.unescape(link[1])


@pytest.mark.parametrize(
    ("outcomes", "text"),
    [
        (["succeeded"], "Succeeded"),
        (["discarded"], "Failed, discarded"),
        (["cancelled"], "Cancelled"),
        (["archived"], "Archived, then deleted"),
        (["archived", "succeeded"], "Succeeded"),
    ],
)
def test_it_shows_the_last_record_and_links_to_it(bench, bench_url, task_id, outcomes, text):
    for outcome in outcomes:
        add(bench, [record(task_id, outcome=outcome, ending=f"it has {outcome}"), record(f"{task_id}0")])
    shown, link = last_task(bench, bench_url)
    assert shown == text
    assert f"it has {outcomes[-1]}" in page(bench_url, bench.namespace.prefix, link)


def test_without_a_record_it_has_only_ended(bench, bench_url, task_id):
    add(bench, [record("other", args=task_id)])
    assert last_task(bench, bench_url) == ("Ended", None)


@pytest.mark.parametrize(
    ("outcome", "text"), [(None, "Sent to Celery"), ("succeeded", "Sent to Celery"), ("expired", "Expired")]
)
def test_the_sender_of_a_celery_task_never_succeeds(bench, bench_url, task_id, outcome, text):
    bench.run(Publication(bench.namespace, ["q"], {KIND: PublishedKind(is_adapted=True)}).store())
    add(bench, [record(task_id, outcome=outcome)] if outcome else [])
    assert last_task(bench, bench_url)[0] == text


def test_a_search_reads_a_part_of_a_long_history_and_the_next_continues(bench, inspector):
    searches = {("q", "job"): Search.since(server_now(bench))}
    add(bench, [record("job", outcome="archived")])
    for number in range(300):
        add(bench, [record(str(number))])
    add(bench, [record("job")])
    outcomes = []
    for _ in range(2):
        searches = inspector.core.drive(continue_searches(bench.namespace, searches, within_s=0))
        found = searches["q", "job"].last_record
        outcomes.append(found and found.outcome)
    assert outcomes == [None, "succeeded"]
