"""The filters of a queue's page and of the history, with the case or a date mistyped."""

import pytest

from chronosd.broker.admin.kinds import Publication, PublishedKind
from tests.support.interfaces.operator import button, operator_at
from tests.support.queues.ended import add, record
from tests.support.queues.ends import archive


@pytest.fixture
def operator(bench, bench_url, tmp_path):
    for task_id, kind in (("wanted", "Mail:Send"), ("unwanted", "mail:send:later")):
        bench.run(archive(bench, bench.take(task_id, kind=kind), bench.stored(task_id)))
        add(bench, [record(task_id, kind=kind)])
    bench.redis.sadd(bench.namespace.queues, "q")
    return operator_at(bench_url, bench.namespace.prefix, tmp_path)


@pytest.mark.parametrize("path", ["/queues/q?state=archived&", "/history?"])
@pytest.mark.parametrize("since", ["", "2026-02-30", "yesterday", "0001-01-01"])
def test_a_kind_matches_in_any_case_also_beside_a_mistyped_date(operator, path, since):
    page = operator.get(f"{path}kind=mail:SEND&since={since}")
    assert (page.status, "wanted" in page.text, "unwanted" in page.text) == (200, True, False)
    assert (f"“{since}” is not a date" in page.text) == bool(since)


def test_a_bulk_button_has_the_stored_kind_and_is_hidden_while_a_date_is_ignored(operator):
    path = "/queues/q?state=archived&kind=mail:SEND"
    assert ("kind", "Mail:Send") in button(operator.get(path), "delete-all")
    assert "delete-all" not in operator.get(f"{path}&since=today").text


def test_a_stored_kind_is_not_replaced_by_a_declared_kind_in_another_case(operator, bench):
    bench.run(Publication(bench.namespace, ["q"], {"mail:send": PublishedKind()}).store())
    assert ("kind", "Mail:Send") in button(
        operator.get("/queues/q?state=archived&kind=Mail:Send"), "delete-all"
    )
