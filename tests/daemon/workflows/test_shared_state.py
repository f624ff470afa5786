"""Handlers whose branches share a list, a semaphore or a thread pool, and signals that no step takes."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from itertools import count

import pytest

from chronosd import Signal, State, Worker, current_task, handler
from chronosd.errors import TaskActive
from chronosd.testing import RecordingClient
from tests.support.apps.waiting_jobs import KEPT
from tests.support.waiting import LONG_S, wait_until

APPROVERS = ("ada", "bob", "cy")
UNTAKEN = "without having taken the value"

mails: list[str] = []
shared: dict[str, asyncio.Semaphore] = {}
gate = threading.Event()


async def send(name: str) -> None:
    await asyncio.sleep(0.02)
    mails.append(name)


@handler("shared:approvals", **KEPT)
async def approvals():
    task, limit = current_task(), shared.setdefault("limit", asyncio.Semaphore(2))

    async def ask(name):
        async with limit:
            await task.step(f"mail {name}", send, name)
        return await task.wait_for(name, timeout="3d")

    return await asyncio.gather(*map(ask, APPROVERS))


@handler("shared:approvals in threads", **KEPT)
def approvals_in_threads():
    task = current_task()

    def ask(name):
        if name != APPROVERS[0] and task.attempt == 1:
            wait_until(lambda: task.stored.ledger.suspension.is_frozen)
        task.step(f"mail {name}", mails.append, name)
        return task.wait_for(name, timeout="3d")

    with ThreadPoolExecutor(3) as pool:
        return [vote.result() for vote in [pool.submit(copy_context().run, ask, name) for name in APPROVERS]]


@handler("shared:nap in a thread", **KEPT)
async def nap_in_a_thread():
    await asyncio.to_thread(lambda: current_task().sleep("nap", "3d"))
    return "awake"


@handler("shared:one wait", **KEPT)
def one_wait():
    current_task().wait_for("go", timeout="3d")


@handler("shared:many steps", **KEPT)
async def many_steps(number: int):
    task = current_task()
    results = await asyncio.gather(*(task.step(str(i), int, i) for i in range(number)))
    await task.sleep("nap", 0)
    return sum(results)


@handler("shared:agent", **KEPT)
def agent():
    task = current_task()
    answers = [task.step(f"turn {turn}", lambda: "x" * 100_000) for turn in range(30)]
    task.sleep("nap", 0)
    return sum(map(len, answers))


def append_late(task_id: str) -> None:
    current_task().client.signal(task_id, "line", "late", append=True)


@handler("shared:chat", **KEPT)
def chat(drains: bool):
    task = current_task()
    lines = [task.wait_for("line:0", signal="line", timeout=None)]
    task.step("reply", append_late, task.id)
    while drains and (line := task.wait_for(f"line:{len(lines)}", signal="line", timeout=0)):
        lines.append(line)
    return lines


@handler("shared:async chat", **KEPT)
async def async_chat(drains: bool):
    task = current_task()
    lines = [(await task.first("line:0", {"line": Signal("line")}))[1]]
    await task.step("reply", task.client.signal, task.id, "line", "late", append=True)
    while drains and (line := await task.wait_for(f"line:{len(lines)}", signal="line", timeout=0)):
        lines.append(line)
    return lines


@handler("shared:changing chat", **KEPT)
def changing_chat():
    """The recipe of steps.md for a step that is added to a loop. The deployment sets ``gate``."""
    task = current_task()
    done = set(task.steps)
    for turn in count():
        if not (text := task.wait_for(f"message:{turn}", signal="message", timeout=None)):
            break
        if gate.is_set() and f"reply:{turn}" not in done:
            task.step(f"mail:{turn}", mails.append, text)
        task.step(f"reply:{turn}", str, text)


FUNCTIONS = [
    approvals,
    approvals_in_threads,
    nap_in_a_thread,
    one_wait,
    many_steps,
    agent,
    chat,
    async_chat,
    changing_chat,
]


@pytest.fixture(autouse=True)
def no_state():
    mails.clear()
    shared.clear()
    gate.clear()


@pytest.fixture
def running(redis_url, namespace):
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace) as worker:
        yield worker


@pytest.fixture(params=["Worker", "inline"])
def form(request):
    if request.param == "inline":
        return RecordingClient(inline=True)
    return request.getfixturevalue("running").client


@pytest.mark.parametrize("parent", [approvals, approvals_in_threads])
def test_every_branch_sends_its_mail_before_any_vote_arrives(running, client, parent):
    tasks = [client.enqueue(parent.bind()) for _ in range(5)]
    wait_until(lambda: len(mails) >= 15)
    for task in tasks:
        for name in reversed(APPROVERS):
            client.signal(task, name, name)
    assert [client.result(task, timeout=LONG_S) for task in tasks] == [list(APPROVERS)] * 5
    assert sorted(mails) == sorted(APPROVERS * 5)


def test_the_sleep_of_a_sync_handler_without_threads_is_final(running, client, inspector):
    task = client.enqueue(one_wait.bind())
    found = wait_until(lambda: (found := inspector.find_task(task.id)).is_sleeping and found)
    assert found.places[State.RETRY] == pytest.approx(found.waits_until, abs=600)


def test_an_operator_ends_the_timer_of_a_provisional_sleep(running, client, inspector):
    def wakes():
        with suppress(TaskActive):  # an early wake came first
            return inspector.find_task(task.id).is_sleeping and inspector.run_task(task.id)

    task = client.enqueue(nap_in_a_thread.bind())
    wait_until(wakes)
    assert client.result(task, timeout=LONG_S) == "awake"


def test_thousands_of_gathered_steps_store_their_turns(running, client):
    assert client.result(client.enqueue(many_steps.bind(4500)), timeout=LONG_S) == sum(range(4500))


def test_steps_may_have_results_as_large_as_those_of_children(running, client):
    assert client.result(client.enqueue(agent.bind()), timeout=LONG_S) == 3_000_000


@pytest.mark.parametrize("drains", [False, True])
@pytest.mark.parametrize("receiver", [chat, async_chat])
def test_a_value_that_arrives_during_the_last_step_is_taken_or_reported(form, receiver, drains, caplog):
    task = form.enqueue(receiver.bind(drains))
    form.signal(task, "line", "hello", append=True)
    assert form.result(task, timeout=LONG_S) == ["hello", "late"][: 1 + drains]
    assert caplog.text.count(f"{UNTAKEN} 'line #2'") == caplog.text.count(UNTAKEN) == (not drains)


def test_a_step_that_is_added_to_a_loop_can_skip_the_past_turns():
    client = RecordingClient(inline=True)
    task = client.enqueue(changing_chat.bind())
    for text in ("one", "two", "three", "four", ""):
        if text == "three":
            gate.set()
        client.signal(task, "message", text, append=True)
    assert (client.status(task).state, mails) == (State.COMPLETED, ["three", "four"])
