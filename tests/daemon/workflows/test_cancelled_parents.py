"""What a daemon does with the steps and children of a parent that is cancelled, resumed or has completed."""

import json

import pytest

from chronosd import State, TaskFailed
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import asyncio
    from pathlib import Path
    from uuid import uuid4
    from chronosd import Group, current_task, handler

    @handler("member", max_retry=0, retention="1h")
    async def member():
        Path(__file__).with_name("works").read_text()

    @handler("summary")
    async def summary() -> int:
        return len(current_task().group_failures())

    @handler("tolerant", retention="1h")
    async def tolerant():
        group = Group()
        for _ in range(20):
            group.add(member.bind(), queue="members")
        return await current_task().run("all", group.on_complete(summary.bind(), allow_failures=True))

    @handler("endless")
    async def endless():
        await asyncio.sleep(3600)

    @handler("gather")
    async def gather():
        await asyncio.gather(*(current_task().run(name, endless.bind()) for name in "abc"))

    @handler("sleeper", retention="1h")
    def sleeper():
        task = current_task()
        token = task.step("token", lambda: str(uuid4()))
        task.sleep("nap", "1h")
        return [token, task.wait_for("go", timeout="1h")]
"""


@pytest.fixture
def running(daemon):
    config = {"handlers": ["handlers"], "queues": {"default": {}, "members": {}}, "workers": 1}
    return daemon(handlers=HANDLERS, config=config).start()


def test_the_dead_letters_of_a_child_can_be_rerun_after_its_parent_has_completed(
    running, client, inspector, redis, ns
):
    assert client.result(client.enqueue("tolerant", retention="1h"), timeout=LONG_S) == 20
    ids = [task.id for task in inspector.list_tasks("members", "archived").tasks]
    (running.directory / "works").touch()
    inspector.pause("members")  # so that a check finds all of them waiting
    assert [*inspector.run_tasks("members", ids).values()] == ["moved"] * 20
    checks, root = ns.queue("default").workflows, ids[0][:36]
    redis.zadd(checks, {root: 0})
    wait_until(lambda: redis.zscore(checks, root) and not redis.zcount(checks, "-inf", 0), what="the check")
    inspector.resume("members")
    wait_until(lambda: all(client.status(task_id).done for task_id in ids))
    assert [client.status(task_id).state for task_id in ids] == [State.COMPLETED] * 20


def test_cancelling_a_parent_stops_all_gathered_children(running, client, inspector):
    parent = client.enqueue("gather")
    wait_until(lambda: inspector.find_task(parent.id).is_sleeping)
    children = [f"{root}:0" for root in inspector.find_task(parent.id).subtasks.values()]
    wait_until(lambda: [client.status(child).state for child in children] == [State.ACTIVE] * 3)
    client.cancel(parent)
    wait_until(lambda: [client.status(child).error for child in children] == ["cancelled"] * 3)

    inspector.run_task(parent.id)
    with pytest.raises(TaskFailed, match=r"step '[abc]': the task cannot be resumed.* --from-start"):
        client.result(parent, timeout=LONG_S)


def test_a_cancelled_sleeper_resumes_where_it_stopped(running, client, inspector):
    task = client.enqueue("sleeper", retention="1h")

    def waits():
        found = inspector.find_task(task.id)
        return found.is_sleeping and [wait.name for wait in found.waits]

    assert wait_until(waits) == ["nap"]
    token = inspector.find_task(task.id).steps["token"]
    assert "archived with its steps" in running.run_command("task", "cancel", task.id).stdout
    with pytest.raises(TaskFailed, match="failed: cancelled"):
        client.result(task)
    inspector.run_task(task.id)
    assert wait_until(waits) == ["nap"]

    inspector.run_task(task.id)
    assert wait_until(waits) == ["go"]
    said = json.loads(running.run_command("task", "cancel", task.id, "--json").stdout)
    assert (said["done"], said["cancelled"], said["is_archived"]) == ("removed", True, True)
    inspector.run_task(task.id)
    client.signal(task, "go", 7)
    assert client.result(task, timeout=LONG_S) == [token, 7]
