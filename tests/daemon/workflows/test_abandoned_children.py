"""Which children a handler gives up when their waits are cancelled, and what it then waits for."""

import asyncio
import threading
from collections import Counter

import pytest

from chronosd import Chain, Group, RetryIn, SkipRetry, TaskFailed, Worker, current_task, handler
from chronosd.errors import TaskNotResumable
from tests.support.waiting import LONG_S, wait_until

effects: list[str] = []
calls: Counter[str] = Counter()
gate = threading.Event()
FUNCTIONS = []


def registered(function):
    FUNCTIONS.append(handler(f"abandoned:{function.__name__}", retention="1h", max_retry=1)(function))
    return FUNCTIONS[-1]


@pytest.fixture(autouse=True)
def worker(redis_url, namespace):
    effects.clear()
    calls.clear()
    gate.clear()
    options = {"forward_interval": "20ms", "retry": {"base": "10ms", "cap": "10ms"}, "concurrency": 8}
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace, **options):
        yield
        gate.set()


def step(name):
    return current_task().step(name, effects.append, name)


async def until(condition):
    await asyncio.to_thread(wait_until, condition)


async def fail_once(after):
    await until(after)
    calls["fail"] += 1
    if calls["fail"] == 1:
        raise ValueError("no seat")


@registered
def hotel():
    effects.append("began")
    gate.wait()
    effects.append("booked")


@registered
async def agency():
    await current_task().run("hotel", hotel.bind())


@registered
async def order():
    await step("charge")
    if calls["fail"] < 2:
        await current_task().wait_for("packed", timeout=None)


@registered
async def nothing():
    pass


@registered
async def trip(members: int):
    task, child = current_task(), Group().add(agency.bind())
    for _ in range(members):
        child.add(nothing.bind())
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(task.run("agency", child))
            group.create_task(task.step("flight", fail_once, lambda: effects))
    except* ValueError:
        await step("undo")


@pytest.mark.parametrize("members", [0, 21])  # the members of a large group are read in another way
def test_a_compensation_waits_for_the_children_of_the_child(client, inspector, members):
    task = client.enqueue(trip.bind(members))
    wait_until(lambda: "undo" in effects or "agency (stopping)" in inspector.find_task(task.id).steps)
    gate.set()
    client.result(task, timeout=LONG_S)
    assert effects == ["began", "booked", "undo"]


@registered
async def timing_out():
    task = current_task()

    async def work():
        try:
            await task.step("work", asyncio.sleep, 3600 if task.attempt == 1 else 0)
        finally:
            await step("unlock")

    await asyncio.gather(work(), task.run("order", order.bind()), return_exceptions=True)


def test_the_timeout_of_an_attempt_cancels_no_child(client, inspector):
    task = client.enqueue(timing_out.bind(), timeout="1s")
    wait_until(lambda: "unlock" in effects and inspector.find_task(task.id).is_sleeping)
    (child,) = inspector.find_task(task.id).subtasks.values()
    client.signal(f"{child}:0", "packed")
    client.result(task, timeout=LONG_S)
    assert sorted(effects) == ["charge", "unlock"]
    assert not inspector.list_tasks("default", "archived").tasks


@registered
async def fastest():
    task = current_task()
    children = {"slow": order.bind(), "fast": hotel.bind()}
    branches = [asyncio.ensure_future(task.run(name, child)) for name, child in children.items()]
    _, losers = await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED)
    await asyncio.sleep(0.2)
    for loser in losers:
        loser.cancel()
    await task.step("mail", fail_once, lambda: True)


def test_a_later_failure_does_not_start_a_cancelled_loser_again(client, inspector):
    task = client.enqueue(fastest.bind())
    wait_until(lambda: "charge" in effects)
    gate.set()
    client.result(task, timeout=LONG_S)
    assert effects.count("charge") == 1


@registered
async def impatient():
    task = current_task()

    async def with_a_limit():
        try:
            async with asyncio.timeout(None) as limit:
                limits.append(limit)
                await task.run("order", order.bind())
        except TimeoutError:
            await step("audit")
            raise RetryIn(0) from None

    async def run_out():
        await until(lambda: "charge" in effects)
        limits.pop().reschedule(0)

    limits = []
    await asyncio.gather(with_a_limit(), task.step("run out", run_out))


def test_a_retry_after_a_time_limit_starts_the_child_at_once(client, caplog):
    task = client.enqueue(impatient.bind())
    wait_until(lambda: effects.count("charge") == 2)
    client.cancel(task)
    assert "an earlier attempt cancelled it" not in caplog.text


@registered
async def audited(is_begun: bool):
    task = current_task()
    queue = "default" if is_begun or task.attempt > 1 else "unserved"
    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(task.run("order", Chain().then(order.bind(), queue=queue)))
            group.create_task(task.step("flight", fail_once, gate.is_set))
    except ExceptionGroup:
        await step("audit")
        raise RetryIn(0) from None


@pytest.mark.parametrize("is_begun", [False, True])
def test_a_retry_warns_if_its_new_child_repeats_work(client, inspector, redis, ns, caplog, is_begun):
    task = client.enqueue(audited.bind(is_begun))
    if is_begun:
        wait_until(lambda: any(one.is_sleeping for one in inspector.list_tasks("default", "retry").tasks))
    else:
        wait_until(lambda: redis.xlen(ns.queue("unserved").stream))
    gate.set()
    wait_until(lambda: calls["fail"] == 2 and effects.count("charge") == 1 + is_begun)
    client.cancel(task)
    assert ("step 'order': its child starts anew and repeats" in caplog.text) == is_begun


@registered
async def shop():
    await current_task().run("order", order.bind())


def test_a_parent_that_cannot_be_resumed_is_left_out_of_bulk_reruns(client, inspector):
    task = client.enqueue(shop.bind())
    wait_until(lambda: [one.is_sleeping for one in inspector.list_tasks("default", "retry").tasks] == [1, 1])
    client.cancel(task)
    wait_until(lambda: len(inspector.list_tasks("default", "archived").tasks) == 2)
    inspector.run_task(task.id)
    with pytest.raises(TaskFailed, match="--from-start"):
        client.result(task, timeout=LONG_S)
    moves = inspector.run_all("default")
    assert (moves.moved, moves.left_out) == (0, 2)


@registered
async def full_flight():
    await current_task().wait_for("answer", timeout=None)
    raise SkipRetry("no seat")


@registered
async def late(is_interrupted: bool):
    task = current_task()

    async def book():
        await asyncio.sleep(0.1)  # I/O outside a step, which each replay repeats
        await task.run("hotel", hotel.bind())

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(book())
            group.create_task(task.run("flight", full_flight.bind()))
    except* TaskFailed:
        calls["failure"] += 1
    if is_interrupted and calls["failure"] == 1:  # as if its worker had died here
        raise RetryIn(0, charge=False)
    await step("undo")


@pytest.mark.parametrize("is_interrupted", [False, True])
def test_a_child_is_stopped_although_its_branch_is_late_in_the_replay(client, inspector, is_interrupted):
    task = client.enqueue(late.bind(is_interrupted))
    wait_until(lambda: effects and inspector.find_task(task.id).is_sleeping)
    client.signal(f"{inspector.find_task(task.id).subtasks['flight']}:0", "answer")
    wait_until(lambda: calls["failure"] > is_interrupted)
    wait_until(lambda: "undo" in effects or inspector.find_task(task.id).is_sleeping)
    gate.set()
    client.result(task, timeout=LONG_S)
    assert effects == ["began", "booked", "undo"]


@registered
async def holding():
    try:
        await current_task().wait_for("payment", timeout=None)
    finally:
        await step("release")


def test_a_workflow_that_a_cleaned_task_blocks_names_the_remedy(client, inspector):
    chain = client.enqueue_chain(Chain().then(holding.bind()).then(nothing.bind()))
    wait_until(lambda: inspector.find_task(f"{chain.id}:0").is_sleeping)
    client.cancel(f"{chain.id}:0")
    wait_until(lambda: client.workflow(chain.id).blocked_by)
    with pytest.raises(TaskNotResumable, match=f"task run default {chain.id}:0 --from-start"):
        inspector.run_workflow(chain.id)
