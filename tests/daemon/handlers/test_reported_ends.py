"""``on_dead_letter`` with ``cancelled`` and ``expired``: one table, on a daemon, a `Worker` and a cluster."""

import pytest

from chronosd import Client, Group, Inspector, State
from chronosd.broker.commands import redis_command
from tests.support.waiting import LONG_S, wait_until

JOBS = """
import asyncio
from chronosd import Chain, RetryIn, current_task, handler

@handler("act")
async def act(how: str):
    task = current_task()
    if how == "parent":
        await task.run("child", Chain().then("act", {"how": "child"}, delay="1h"))
    if how == "hang":
        await asyncio.Event().wait()
    if how == "cancel itself":
        await task.client.cancel(task.id)
    raise RetryIn("2h", charge=how != "postpone")

@handler("ended", retention="1h")
def ended(id: str, kind: str, reason: str, args):
    return [current_task().headers["row"], kind, args["how"], reason]
"""

# what the handler does, options, the state to wait for, the action, the reason
TABLE = {
    "pending": ("", {"queue": "serial"}, State.PENDING, "cancel", "cancelled"),
    "purged": ("", {"queue": "serial"}, State.PENDING, "purge", "cancelled"),
    "scheduled": ("", {"delay": "1h"}, State.SCHEDULED, "command", "cancelled"),
    "deleted": ("", {"delay": "1h"}, State.SCHEDULED, "delete", "cancelled"),
    "retry": ("fail", {}, State.RETRY, "cancel", "cancelled"),
    "parent": ("parent", {}, State.RETRY, "cancel", "cancelled"),
    "dead letter": ("fail", {"max_retry": 0}, State.ARCHIVED, "delete", "failed"),
    "expires after a failure": ("fail", {"expires": "1h"}, None, "", "failed"),
    **{
        f"{name}, {discard=}": (how, {**options, "discard": discard}, *rest)
        for discard in (False, True)
        for name, (how, options, *rest) in {
            "active": ("hang", {}, State.ACTIVE, "cancel", "cancelled"),
            "fails while cancelled": ("cancel itself", {}, None, "", "cancelled"),
            "expired": ("", {"expires": -1}, None, "", "expired"),
            "expires while postponed": ("postpone", {"expires": "1h"}, None, "", "expired"),
        }.items()
    },
}


@pytest.mark.parametrize("form", ["daemon", "worker", "cluster"])
def test_each_end_is_reported_once_with_its_reason(form, daemon, redis_url, namespace, request):
    url = request.getfixturevalue("cluster").url if form == "cluster" else redis_url
    process = daemon(
        redis_url=url,
        program=("tests.support.daemons.worker_host",) if form == "worker" else ("chronosd", "run"),
        config={"handlers": ["ending_jobs"]},
        queues={"default": {}, "serial": {"max_in_flight": 1}, "ends": {}},
        concurrency=8,
        shutdown_timeout=0.1,
        on_dead_letter={"kind": "ended", "queue": "ends", "cancelled": True, "expired": True},
    )
    (process.directory / "ending_jobs.py").write_text(JOBS)
    process.start()
    with Client(url, namespace=namespace, timeout=LONG_S) as client:  # which has not read the file
        inspector = Inspector.sharing(client)
        blocker = client.enqueue("act", {"how": "hang"}, queue="serial")
        wait_until(lambda: client.status(blocker).state is State.ACTIVE)
        keys = client.core.namespace
        wait_until(lambda: client.core.dispatcher.runner.run(redis_command("EXISTS", keys.on_dead_letter)))
        actions = {
            "cancel": client.cancel,
            "command": lambda task: process.run_command("task", "cancel", task.id).check_returncode(),
            "delete": lambda task: inspector.delete_tasks(task.queue, [task.id]),
            "purge": lambda task: inspector.purge(task.queue),
        }
        expected = [["parent", "act", "child", "cancelled"], *[["group", "act", "hang", "cancelled"]] * 2]
        for row, (how, options, state, action, reason) in TABLE.items():
            task = client.enqueue("act", {"how": how}, headers={"row": row}, **options)
            if action:
                wait_until(lambda task=task, state=state: client.status(task).state is state, what=row)
                actions[action](task)
            expected.append([row, "act", how, reason])
        hang = ("act", {"how": "hang"})
        group = Group().add(*hang).add(*hang, delay="1h").on_complete(*hang)
        first = client.enqueue_group(group, headers={"row": "group"}).members[0]
        wait_until(lambda: client.status(first).state is State.ACTIVE)
        client.cancel_workflow(first)

        wait_until(lambda: inspector.queue_stats("ends").completed >= len(expected))
        reports = inspector.list_tasks("ends", "completed").tasks
        assert sorted(client.result(task.id, "ends") for task in reports) == sorted(expected)
