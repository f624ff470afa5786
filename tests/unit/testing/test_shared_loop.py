"""The lifespan of an inline client: on the test's event loop, and in ``run`` and ``assert_idempotent``."""

import asyncio
import importlib

import pytest

from chronosd import connect
from chronosd.testing import RecordingClient, SharedLoop, Succeeded, assert_idempotent, run, shared_loop
from tests.support.apps.application import own_application as own_application
from tests.support.apps.application import write_files

pytestmark = pytest.mark.usefixtures("own_application")

APP = """
    import asyncio
    from contextlib import asynccontextmanager
    from chronosd import current_task, handler

    events, fails_in = [], []

    def happen(event):
        events.append(event)
        if event in fails_in:
            raise ConnectionError(fails_in.pop())

    @asynccontextmanager
    async def lifespan():
        happen("enter")
        yield {"loop": asyncio.get_running_loop()}
        happen("exit")

    @handler(retention="1h")
    async def query():
        if current_task().state["loop"] is not asyncio.get_running_loop():
            raise RuntimeError("attached to a different loop")
        return id(asyncio.get_running_loop())

    @handler
    def read_state():
        return [*current_task().state]
"""


@pytest.fixture
def client(tmp_path):
    config = "queues: default\nhandlers: pooled\nlifespan: pooled:lifespan"
    write_files(tmp_path, {"pooled.py": APP, "chronos.yaml": config})
    client = RecordingClient.from_config(tmp_path / "chronos.yaml", inline=True, raise_errors=True)
    with client, connect(client):
        yield client


@pytest.fixture
def app(client):
    return importlib.import_module("pooled")


async def runs_here(app):
    return await (await app.query.aenqueue()).aresult() == id(asyncio.get_running_loop())


def test_the_lifespan_and_the_handlers_move_only_during_the_block(app):
    async def main():
        assert not await runs_here(app)
        async with shared_loop(), shared_loop():
            assert app.events == ["enter", "exit", "enter"]
            assert await runs_here(app)
        assert app.events[3:] == ["exit"]
        assert not await runs_here(app)

    asyncio.run(main())


def test_the_middleware_moves_the_lifespan_before_the_applications_own_begins(app):
    async def application(scope, receive, send):
        app.events.append((scope["type"], await runs_here(app)))

    for scope in ("http", "lifespan"):
        asyncio.run(SharedLoop(application)({"type": scope}, None, None))
    assert app.events == ["enter", ("http", False), "exit", "enter", ("lifespan", True), "exit"]


def test_a_blocking_call_is_told_the_remedy_which_works(app):
    async def main():
        async with shared_loop():
            with pytest.raises(RuntimeError, match="different loop") as raised:
                app.query.enqueue()
            assert "asyncio.to_thread" in raised.value.__notes__[0]
            await asyncio.to_thread(assert_idempotent, app.query.bind())

    asyncio.run(main())


@pytest.mark.parametrize("event", ["enter", "exit"])
def test_an_error_of_the_lifespan_reaches_the_block(app, client, event):
    async def main():
        async with shared_loop():
            pass

    client.close()
    app.fails_in.append(event)
    with pytest.raises(ConnectionError, match=event):
        asyncio.run(main())
    assert app.query.enqueue().result()


def test_closing_the_client_within_the_block_does_not_wait_for_the_loop(app, client):
    async def main():
        async with shared_loop():
            client.close()

    asyncio.run(main())
    assert app.events == ["enter", "exit", "enter", "exit"]


def test_without_an_inline_client_nothing_is_shared():
    async def main():
        async with shared_loop():
            return "ran"

    with connect(RecordingClient()):
        assert asyncio.run(main()) == "ran"


def test_run_and_assert_idempotent_use_the_lifespan_unless_they_get_a_state(app):
    assert_idempotent(app.query.bind())
    assert run(app.read_state.bind()) == Succeeded(b'["loop"]')
    assert run(app.read_state.bind(), state={"own": 1}) == Succeeded(b'["own"]')
    with pytest.raises(AssertionError, match=r"(?s)does not finish.*TypeError.*pass state=.*in query"):
        assert_idempotent(app.query.bind(), state=None)
