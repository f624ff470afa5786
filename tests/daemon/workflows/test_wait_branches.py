"""``task.run`` and ``task.wait_for`` in concurrent branches, in ``finally``, and while Redis refuses."""

import asyncio

import pytest
from redis import Redis

from chronosd import Chain, ResultTimeout, State, TaskFailed, TaskNotFound, Worker, current_task, handler
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import Wait
from chronosd.testing import RecordingClient
from tests.support.apps.waiting_jobs import KEPT, async_approve, fetch, read, text
from tests.support.waiting import LONG_S, wait_until


@handler("branches:answer")
def answer(task_id: str):
    current_task().client.signal(task_id, "answer", "yes")


@handler("branches:ask", **KEPT)
async def ask(page: int = 1):
    task = current_task()

    async def send_question():
        await task.run("write", fetch.bind(page))
        await task.run("send", answer.bind(task.id))

    async with asyncio.TaskGroup() as branches:
        reply = branches.create_task(task.wait_for("answer", timeout=None))
        branches.create_task(send_question())
    return reply.result()


@handler("branches:two approvals", **KEPT)
async def two_approvals():
    return await asyncio.gather(*(current_task().wait_for(name, timeout="1h") for name in "ab"))


@handler("branches:read all", **KEPT)
async def read_all(path: str):
    return await asyncio.gather(*(current_task().run(name, read.bind(path)) for name in "abc"))


@handler("branches:clean up", **KEPT)
def clean_up():
    task = current_task()
    try:
        task.wait_for("answer", timeout=None)
    finally:
        task.run("clean up", text.bind(len(task.steps)))
    return task.steps


@handler("branches:fill", **KEPT)
def fill(url: str):
    task = current_task()
    if task.attempt == 1:
        with Redis.from_url(url) as redis:
            redis.config_set("maxmemory", 1)
    return task.run("text", text.bind(1))


FUNCTIONS = [fetch, read, text, answer, ask, two_approvals, read_all, clean_up, fill]


@pytest.fixture
def running(redis_url, namespace):
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace) as worker:
        yield worker


@pytest.fixture(params=["Worker", "inline"])
def form(request):
    if request.param == "inline":
        return RecordingClient(inline=True)
    return request.getfixturevalue("running").client


def asleep(client, call):
    task = client.enqueue(call)
    wait_until(lambda: client.status(task).state is State.RETRY)
    return task


def test_the_wait_for_a_signal_does_not_block_the_children_that_send_it(form):
    assert form.result(form.enqueue(ask.bind()), timeout=LONG_S) == "yes"


def test_the_wait_for_a_signal_does_not_hide_the_failure_of_a_child(running, client):
    task = client.enqueue(ask.bind(-1))
    running.wait_idle(LONG_S, delayed=False)
    with pytest.raises(TaskFailed, match="no such page"):
        client.result(task, timeout=0)


def test_an_inline_child_may_end_while_its_parent_falls_asleep():
    async def parent(task):
        try:
            return await task.run("child", async_approve.bind("0s"))
        finally:
            if task.attempt == 1:
                await task.client.signal(client.enqueued[-1].id, "second", 2)

    client = RecordingClient(inline=True, handlers={"parent": parent})
    assert client.result(client.enqueue("parent", retention="1h"))[1] == 2


def test_a_child_in_a_finally_block_does_not_start_at_a_sleep(form):
    task = asleep(form, clean_up.bind())
    form.signal(task, "answer")
    assert form.result(task, timeout=LONG_S) == {"answer": True, "clean up": "x"}


def test_concurrent_timeouts_start_together(running, client, redis, ns):
    task = asleep(client, two_approvals.bind())
    for name in "ab":
        assert Wait.of(redis.hget(ns.queue("default").task(task.id), Field.STEP + name)).until
    with pytest.raises(ResultTimeout, match=r"it is waiting for the signal '[ab]'"):
        client.result(task, timeout=0)
    for name in "ba":
        client.signal(task, name, name)
    assert client.result(task) == ["a", "b"]


def test_one_rerun_continues_all_children_that_failed_together(running, client, inspector, tmp_path):
    file = tmp_path / "late"
    parent = client.enqueue(read_all.bind(str(file)))
    running.wait_idle(LONG_S)
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        client.result(parent)
    file.write_text("x")
    for child in {task.id for task in inspector.list_tasks("default", "archived").tasks} - {parent.id}:
        inspector.run_task(child)
    inspector.run_task(parent.id)
    assert client.result(parent) == ["x"] * 3


def test_a_full_server_uses_up_no_retry_of_the_parent(fresh_server):
    with Worker(FUNCTIONS, redis=fresh_server.url) as worker, Redis.from_url(fresh_server.url) as redis:
        task = worker.client.enqueue(fill.bind(fresh_server.url))
        assert "OOM" in wait_until(lambda: worker.client.status(task).error)
        redis.config_set("maxmemory", 0)
        assert worker.client.result(task, timeout=LONG_S) == "x"


def test_a_signal_to_a_whole_workflow_says_what_to_pass(client):
    info = client.enqueue_chain(Chain().then(ask.bind()))
    with pytest.raises(TaskNotFound, match="pass the id of one of its tasks"):
        client.signal(info.id, "answer")
