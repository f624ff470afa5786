"""`RecordingClient.from_config` runs tasks as a worker would; ``raise_errors`` raises their exceptions."""

import asyncio
import importlib
import threading
import uuid

import pytest

from chronosd import ConfigError, PayloadTooLarge, RetryIn, TaskFailed, connect, handler
from chronosd.broker.tasks.cancel import Cancellation
from chronosd.errors import InvalidTask
from chronosd.testing import AsyncRecordingClient, Failed, Postponed, RecordingClient, Rejected, Succeeded
from tests.support.apps.application import own_application as own_application
from tests.support.apps.application import write_files

APP = """
    import asyncio, threading
    from contextlib import asynccontextmanager
    from contextvars import ContextVar
    from chronosd import current_task, handler

    events = []
    tenant = ContextVar("tenant", default="none")

    def setup():
        events.append("setup")

    @asynccontextmanager
    async def lifespan():
        events.append("enter")
        tenant.set("of the lifespan")
        yield asyncio.get_running_loop()
        events.append("exit")

    def around(task, call_next):
        events.append(f"around {task.kind}")
        return call_next(task)

    async def passing(task, call_next):
        return await call_next(task)

    @handler("look", retention="1h")
    def look():
        seen = tenant.get()
        tenant.set("of an earlier task")
        return [seen, current_task().state.is_running(), threading.current_thread().name]

    @handler("same_loop", retention="1h")
    async def same_loop():
        return current_task().state is asyncio.get_running_loop()

    @handler("nest")
    async def nest(blocking: list[bool]):
        if blocking and blocking[0]:
            nest.enqueue(blocking[1:])
        elif blocking:
            await current_task().client.enqueue(nest.bind(blocking[1:]))

    @handler("fail")
    async def fail(exits: bool = False):
        raise SystemExit(3) if exits else KeyError("gone")
"""
FILE = """
    redis: ${NOT_SET_IN_TESTS}
    queues: [default]
    handlers: [inline_app, {fail: {retry_on: []}}]
    setup: inline_app:setup
    middleware: [inline_app:around, inline_app:passing]
    lifespan: inline_app:lifespan
    max_payload: 2KiB
"""


@pytest.fixture
def file(tmp_path, own_application):
    write_files(tmp_path, {"inline_app.py": APP, "chronos.yaml": FILE})
    return tmp_path / "chronos.yaml"


@pytest.fixture
def client(file):
    with RecordingClient.from_config(file, inline=True) as client, connect(client):
        yield client


@pytest.fixture
def app(client):
    return importlib.import_module("inline_app")


def test_setup_runs_once_the_lifespan_for_each_client_and_middleware_for_each_task(file):
    threads = threading.enumerate()
    for _ in range(2):
        with RecordingClient.from_config(file, inline=True) as client:
            client.enqueue("look")
    assert importlib.import_module("inline_app").events == ["setup", *["enter", "around look", "exit"] * 2]
    assert set(threading.enumerate()) <= set(threads)


def test_a_task_has_the_context_of_the_worker_and_the_thread_of_the_test(app):
    app.tenant.set("of the caller")
    seen = [app.look.enqueue().result() for _ in range(2)]
    assert seen == [["of the lifespan", True, threading.current_thread().name]] * 2
    assert app.tenant.get() == "of the caller"


def test_async_handlers_run_in_the_loop_of_the_lifespan(app, file):
    async def in_an_async_test():
        async with AsyncRecordingClient.from_config(file, inline=True) as client:
            return await client.result(await client.enqueue(app.same_loop.bind()))

    assert app.same_loop.enqueue().result() is True
    assert asyncio.run(in_an_async_test()) is True
    assert app.events[-1] == "exit"


@pytest.mark.parametrize("blocking", [[False, False], [True, False, True], [False, True, False]])
def test_async_handlers_enqueue_each_other_with_either_call(app, client, blocking):
    app.nest.enqueue(blocking)
    assert [task.outcome for task in client.enqueued] == [Succeeded()] * (len(blocking) + 1)


def test_an_entry_under_handlers_applies_and_an_exit_ends_only_its_task(app, client):
    app.fail.enqueue()
    app.fail.enqueue(exits=True)
    assert [type(task.outcome) for task in client.enqueued] == [Rejected, Rejected]
    assert app.same_loop.enqueue().result() is True


def test_a_function_that_only_the_test_has_imported_is_not_run(client):
    with pytest.raises(LookupError, match=r"has no handler for kind 'unlisted'; list its module"):
        handler("unlisted")(lambda: None).enqueue()


def test_a_task_in_a_queue_that_the_file_lacks_waits_with_a_warning(app, client, caplog):
    app.look.using(queue="defualt").enqueue()
    assert client.enqueued[0].outcome is None
    assert 'did you mean "default"?' in caplog.text


def test_without_inline_the_limits_of_the_file_apply_and_nothing_is_imported(file):
    (file.parent / "inline_app.py").unlink()
    with pytest.raises(PayloadTooLarge):
        RecordingClient.from_config(file).enqueue("look", "x" * 3000)
    with pytest.raises(ConfigError, match="inline_app"):
        RecordingClient.from_config(file, inline=True)


def test_errors_of_the_lifespan_reach_the_test(tmp_path, file):
    source = APP.replace('events.append("enter")', '1 / ("exit" not in events)')
    write_files(tmp_path, {"inline_app.py": source.replace('append("exit")', 'append("exit"); {}["key"]')})
    with pytest.raises(KeyError):
        RecordingClient.from_config(file, inline=True).close()
    with pytest.raises(ZeroDivisionError):
        RecordingClient.from_config(file, inline=True)


def test_raise_errors_raises_the_exception_of_the_handler_with_its_stack(file):
    with RecordingClient.from_config(file, inline=True, raise_errors=True) as client:
        with pytest.raises(KeyError, match="gone") as caught:
            client.enqueue("fail", task_id="t1")
        with pytest.raises(InvalidTask, match="exits"):
            client.enqueue("fail", {"exits": "maybe"})
    assert caught.traceback[-1].name == "fail"
    assert caught.value.__notes__ == ["in task t1 of kind fail"]
    assert client.enqueued[0].exception is caught.value


def test_the_error_of_an_inner_task_reaches_the_test_and_not_the_outer_handler(own_application):
    inner = handler("inner")(lambda: 1 / 0)
    outer = handler("outer")(lambda: inner.enqueue() and None)
    with connect(RecordingClient(inline=True, raise_errors=True)) as client:
        with pytest.raises(ZeroDivisionError):
            outer.enqueue()
        with pytest.raises(ZeroDivisionError):
            asyncio.run(outer.aenqueue())
    assert [type(task.outcome) for task in client.enqueued] == [Succeeded, Failed] * 2


def test_a_result_that_cannot_be_stored_is_raised_and_a_postponement_is_not():
    def later(task):
        raise RetryIn(5)

    handlers = {"later": later, "odd": lambda task: object()}
    client = RecordingClient(inline=True, raise_errors=True, handlers=handlers)
    client.enqueue("later")
    assert isinstance(client.enqueued[0].outcome, Postponed)
    with pytest.raises(TaskFailed, match="result"):
        client.enqueue("odd", retention="1h")
    with pytest.raises(ValueError, match="requires inline=True"):
        RecordingClient(raise_errors=True)


def test_a_recording_client_takes_the_ids_and_the_overdue_expiry_that_a_real_one_takes():
    client, task_id = RecordingClient(inline=True, handlers={"k": lambda task: 7}), uuid.uuid4()
    info = client.enqueue("k", task_id=task_id, retention="1h")
    assert client.result(task_id) == client.status(task_id).result == 7
    assert client.cancel(task_id) is client.cancel(info) is Cancellation.ENDED
    client.enqueue("k", expires=-5)
    assert client.enqueued[-1].outcome == Rejected("expired")


def test_a_wait_that_a_handler_leaves_behind_does_not_put_it_to_sleep(tmp_path, own_application):
    app = """
        import asyncio
        from chronosd import current_task, handler

        @handler("leaves")
        async def leaves():
            asyncio.create_task(current_task().wait_for("never", timeout=None))
            await asyncio.sleep(0)
    """
    file = "pythonpath: [.]\nhandlers: [leaving_app]\nqueues: {default: 1}\n"
    write_files(tmp_path, {"leaving_app.py": app, "chronos.yaml": file})
    with RecordingClient.from_config(tmp_path / "chronos.yaml", inline=True) as client:
        for _ in range(20):
            client.enqueue("leaves")
    assert [task.outcome for task in client.enqueued] == [Succeeded()] * 20
