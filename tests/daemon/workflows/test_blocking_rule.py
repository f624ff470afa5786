"""A handler has the effects that it would have if its waits blocked: errors, clean-up, reruns and signals."""

import asyncio
import threading
import time
from contextlib import contextmanager, suppress

import pytest

from chronosd import State, TaskFailed, Worker, current_task, handler
from chronosd.broker.tasks.options import warn_of_unix_time
from chronosd.broker.tasks.steps import FORGOTTEN, error_field
from chronosd.testing import RecordingClient
from tests.support.apps.waiting_jobs import KEPT, approve, async_approve, fetch, read, text
from tests.support.waiting import LONG_S, wait_until

effects: list[str] = []
released = threading.Event()


def note(what: str) -> None:
    effects.append(what)


def declines_once() -> None:
    note("charge")
    if effects.count("charge") == 1:
        raise ValueError("declined")


@handler("rule:work")
def work(what: str = "work") -> None:
    note(what)


@contextmanager
def directory(task):
    try:
        yield
    finally:
        task.step("remove", note, "remove")


@handler("rule:with", **KEPT)
def cleans_up():
    with directory(task := current_task()):
        task.run("work", work.bind())


@handler("rule:compensates", **KEPT)
def compensates():
    task = current_task()
    try:
        task.step("charge", declines_once)
    except ValueError as error:
        task.run("cancel", work.bind("cancel"))
        return str(error)


@handler("rule:branches", **KEPT)
async def branches():
    task = current_task()

    async def slowly(number):
        note(f"step {number}")
        await asyncio.sleep(number / 50)

    async def branch(number):
        await task.step(f"step {number}", slowly, number)
        return await task.run(f"text {number}", text.bind(number))

    return await asyncio.gather(*map(branch, range(3)), return_exceptions=True)


@handler("rule:releases", **KEPT)
def releases(path: str):
    task = current_task()
    try:
        task.run("pay", read.bind(path))
    except TaskFailed:
        task.run("release", work.bind("release"))
        raise
    task.step("ship", note, "ship")


@handler("rule:two steps", **KEPT)
def two_steps():
    task = current_task()
    task.step("first", lambda: (note("first"), released.wait(LONG_S)))
    task.step("second", note, "second")


@handler("rule:polls", timeout="1s", **KEPT)
def polls():
    with suppress(ValueError):
        current_task().step("poll", declines_once)
    released.wait(LONG_S)


@handler("rule:drained", **KEPT)
async def drained():
    task = current_task()

    async def busy():
        note("busy")
        await asyncio.sleep(0 if released.is_set() else 3600)

    async def waits():
        try:
            await task.wait_for("go", timeout=None)
        finally:
            await task.step("clean up", note, "clean up")

    await asyncio.gather(waits(), task.step("busy", busy))


@handler("rule:changes", **KEPT)
def changes(before: str, after: str):
    task = current_task()
    calls = {
        "step": lambda: task.step("x", str, "result"),
        "sleep": lambda: task.sleep("x", 0),
        "run": lambda: task.run("x", text.bind(1)),
        "wait_for": lambda: task.wait_for("x", timeout=None),
    }
    value = calls[before if task.attempt == 1 else after]()
    task.sleep("deployment", 0)
    return value


@handler("rule:undoes", **KEPT)
async def undoes(path: str, how: str):
    task = current_task()

    async def undo():
        await task.step("undo", note, "undo")

    child = task.run("read", read.bind(path))
    try:
        await (asyncio.gather(child) if how == "steps" else child)
    except TaskFailed:
        await asyncio.gather(task.step("undo", note, "undo") if how == "steps" else undo())
        raise


FUNCTIONS = [work, cleans_up, compensates, branches, releases, two_steps, polls, drained, changes]
FUNCTIONS += [approve, async_approve, fetch, read, text, undoes]


@pytest.fixture(autouse=True)
def no_effects():
    effects.clear()
    released.clear()


@pytest.fixture
def running(redis_url, namespace):
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace) as worker:
        yield worker
        released.set()


@pytest.fixture(params=["Worker", "inline"])
def form(request):
    if request.param == "inline":
        return RecordingClient(inline=True)
    return request.getfixturevalue("running").client


@pytest.mark.parametrize(
    ("parent", "result", "expected"),
    [
        (cleans_up, None, ["work", "remove"]),
        (compensates, "declined", ["charge", "cancel"]),
        (branches, ["", "x", "xx"], ["step 0", "step 1", "step 2"]),
    ],
)
def test_effects_happen_once_and_in_order(form, parent, result, expected):
    assert form.result(form.enqueue(parent.bind()), timeout=LONG_S) == result
    assert effects == expected


def test_the_failure_of_a_child_stays_final_once_it_is_handled(running, client, inspector, tmp_path):
    parent = client.enqueue(releases.bind(str(tmp_path / "paid")))
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        client.result(parent, timeout=LONG_S)
    (tmp_path / "paid").touch()
    (child,) = {task.id for task in inspector.list_tasks("default", "archived").tasks} - {parent.id}
    inspector.run_task(child)
    running.wait_idle(LONG_S)
    inspector.run_task(parent.id)
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        client.result(parent, timeout=LONG_S)
    assert effects == ["release"]


@pytest.mark.parametrize("how", ["steps", "coroutines"])
def test_a_compensation_in_another_branch_makes_the_failure_final(running, client, inspector, tmp_path, how):
    parent = client.enqueue(undoes.bind(str(tmp_path / "paid"), how))
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        client.result(parent, timeout=LONG_S)
    assert effects == ["undo"]
    assert [task.decision for task in inspector.list_tasks("default", "archived").tasks] == ["handled", None]


def test_a_cancelled_sync_handler_stops_at_its_next_step(running, client):
    task = client.enqueue(two_steps.bind())
    wait_until(lambda: effects)
    client.cancel(task)
    released.set()
    with pytest.raises(TaskFailed, match="cancelled"):
        client.result(task, timeout=LONG_S)
    assert effects == ["first"]


def test_a_stuck_thread_forgets_its_unhandled_errors_before_it_is_killed(running, client, redis, ns):
    key = ns.queue("default").task(client.enqueue(polls.bind()).id)
    wait_until(lambda: redis.hget(key, error_field("1", "poll")) == FORGOTTEN)
    assert effects == ["charge"]


def test_a_wait_that_a_shutdown_interrupts_does_not_clean_up(redis_url, namespace, client):
    task = client.enqueue(drained.bind())
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace, shutdown_timeout="100ms"):
        wait_until(lambda: effects)
    assert effects == ["busy"]
    released.set()
    client.signal(task, "go")
    with Worker(FUNCTIONS, redis=redis_url, namespace=namespace):
        client.result(task, timeout=LONG_S)
    assert sorted(effects) == ["busy", "busy", "clean up"]


@pytest.mark.parametrize("parent", [approve, async_approve])
def test_a_signal_of_the_wrong_type_is_dropped_and_shown(running, client, inspector, parent):
    task = client.enqueue(parent.bind())
    client.signal(task, "first", {"number": "seven"})
    rejected = wait_until(
        lambda: (found := inspector.find_task(task.id)).is_sleeping and found.rejected_signals
    )
    assert "number" in rejected["first"]
    assert client.signal(task, "first", {"number": 7})
    client.signal(task, "second", 2)
    assert client.result(task, timeout=LONG_S)[:2] == [7, 2]


def test_an_inline_task_drops_a_signal_of_the_wrong_type():
    client = RecordingClient(inline=True)
    task = client.enqueue(approve.bind())
    client.signal(task, "first", "seven")
    assert client.status(task).state is State.RETRY
    client.signal(task, "first", {"number": 7})
    client.signal(task, "second", 2)
    assert client.result(task)[:2] == [7, 2]


def test_a_timeout_that_looks_like_a_time_is_reported(caplog):
    warn_of_unix_time.cache_clear()

    def waits(task):
        task.wait_for("go", timeout=time.time() + 3600)

    RecordingClient(inline=True, handlers={"waits": waits}).enqueue("waits")
    assert "wait_for: the number looks like a Unix time" in caplog.text


@pytest.mark.parametrize(
    ("before", "after"), [("sleep", "wait_for"), ("sleep", "step"), ("run", "wait_for"), ("step", "wait_for")]
)
def test_a_step_that_has_become_another_sort_archives_the_task(running, client, before, after):
    with pytest.raises(TaskFailed, match=f"step 'x' is now a task.{after}, but .* rename the step"):
        client.result(client.enqueue(changes.bind(before, after)), timeout=LONG_S)


def test_an_open_wait_for_a_signal_that_has_become_a_child_begins_anew(running, client, inspector, caplog):
    task = client.enqueue(changes.bind("wait_for", "run"))
    wait_until(lambda: inspector.find_task(task.id).is_sleeping)
    inspector.run_task(task.id)
    assert client.result(task, timeout=LONG_S) == "x"
    assert "step 'x' is now a task.run" in caplog.text
