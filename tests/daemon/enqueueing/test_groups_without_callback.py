"""A group needs no callback: alone, at the end of a chain, or before its next task."""

import pytest

from chronosd import Chain, Group
from chronosd.testing import RecordingClient
from tests.daemon.enqueueing.tasks import add
from tests.support.waiting import wait_until

GROUP = Group().add(add.bind(1), queue="a").add(add.bind(2), queue="b")


@pytest.fixture(params=["daemon", "inline"])
def client(request, site):
    return site.client if request.param == "daemon" else RecordingClient(inline=True)


def result(client, task_id):
    return wait_until(lambda: client.status(task_id).result)


def test_its_members_run_as_ordinary_tasks(client):
    chain = Chain().then(add.bind(2), queue="b").then(add.bind(3))
    info = client.enqueue_group(Group().add(add.bind(1), queue="a").add_chain(chain))
    assert [client.result(member) for member in reversed(info.members)] == [2, 1]
    assert (result(client, f"{info.id}:m1:1"), info.callback_id) == (5, "")


def test_in_a_chain_the_next_task_is_its_callback_and_at_the_end_it_fans_out(client):
    info = client.enqueue_chain(Chain().then_group(GROUP).then(add.bind(10)).then_group(GROUP))
    assert [result(client, f"{info.id}:{part}") for part in ("0:cb", "1:m0", "1:m1")] == [13, 14, 15]
    assert client.status(f"{info.id}:1:cb").state is None


def test_a_large_one_is_staged_and_leaves_no_open_group(site):
    group = Group()
    for _ in range(600):
        group.add("any", queue="unserved")
    info = site.client.enqueue_group(group, headers={"tenant": "acme"})
    assert site.inspector.queue_stats("unserved").pending == 600
    assert site.inspector.find_task(info.members[-1].id).headers == {"tenant": "acme"}
    assert site.client.status(f"{info.id}:cb").state is None
    assert not site.inspector.find_task(info.members[0].id).message.workflow
