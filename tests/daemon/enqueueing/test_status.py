"""``status``: what a polling view shows."""

import asyncio
import json
from datetime import date

import pytest

from chronosd import AsyncClient, Chain, Group, State, TaskNotFound
from tests.daemon.enqueueing.tasks import add, export, fail
from tests.support.waiting import wait_until


def test_it_follows_a_task_from_waiting_to_its_result(site, tmp_path):
    client = site.client
    task_id = client.enqueue(export.bind(str(tmp_path / "gate")), delay="1h").id
    empty = {"id": task_id, "progress": None, "result": None, "error": None}
    empty |= {"started_at": None, "cancel_requested": False, "waits": []}
    assert client.status(task_id).to_json() == {**empty, "state": "scheduled", "done": False}
    site.inspector.run_task(task_id)
    progress = wait_until(lambda: client.status(task_id).to_json()["progress"])
    assert (progress["done"], progress["total"], client.status(task_id).state) == (1, 4, State.ACTIVE)
    (tmp_path / "gate").touch()
    wait_until(lambda: client.status(task_id).done)
    status = asyncio.run(AsyncClient.sharing(client).status(task_id, type=date))
    assert (status.state, status.result) == (State.COMPLETED, date(2026, 2, 1))
    assert '"result": "2026-02-01"' in json.dumps(status.to_json())
    assert client.status(task_id, kind="another").to_json() == {**empty, "state": None, "done": True}


def test_it_gives_the_error_instead_of_raising_it(site):
    task = site.client.enqueue(fail.bind(7))
    wait_until(lambda: site.client.status(task).done)
    status = site.client.status(task, type=int)
    assert (status.state, status.error) == (State.ARCHIVED, "no such user")


def test_the_callback_of_an_open_group_is_pending(site):
    info = site.client.enqueue_group(Group().add(add.bind(1), delay="1h").on_complete(add.bind(2), queue="b"))
    assert site.client.status(info.callback_id).state is State.PENDING


@pytest.mark.parametrize("task_id", ["unknown", "", "\udc80", "{x}:cb", "x:m1"])
def test_an_unknown_id_has_no_state(site, task_id):
    assert site.client.status(task_id).state is None


def test_the_last_task_of_a_chain_is_pending_and_can_be_waited_for(site):
    client, group = site.client, Group().add(add.bind(2), queue="a")
    chain = (
        Chain().then(add.bind(1), delay="1h").then_group(group).then(add.bind(3), queue="b").then(add.bind(4))
    )
    info, cancelled = client.enqueue_chain(chain), client.enqueue_chain(chain)
    client.cancel(cancelled.first.id)
    assert [client.status(one.last_id).state for one in (info, cancelled)] == [State.PENDING, None]
    with pytest.raises(TaskNotFound, match="its chain has not reached it"):
        client.result(info.last_id, timeout=0)
    site.inspector.run_task(info.first.id)
    assert client.result(info.last_id) == 10
