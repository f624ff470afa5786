"""Private names and patches of other libraries whose change would otherwise go unnoticed.

contributing.md lists them all. Each test uses the real library.
"""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from socketserver import BaseRequestHandler, BaseServer
from types import FunctionType, NoneType, SimpleNamespace

import pytest

from chronosd import InvalidTask
from chronosd.handlers.durable.parking import _LOG_SHIELDED
from chronosd.handlers.durable.reactions import _has_passed_on
from chronosd.handlers.schedules import check_caller
from chronosd.testing import make_task
from chronosd.worker.auto.proc import Proc
from chronosd.worker.process import preload
from chronosd.worker.profile.wall_clock import WallClock, _gil_addresses
from tests.support.apps.application import run_python
from tests.support.waiting import LONG_S, wait_until


def test_an_exception_that_nobody_has_retrieved_is_recognized():
    async def fail():
        raise LookupError

    async def main():
        branch = asyncio.create_task(fail())
        await asyncio.wait([branch])
        before = _has_passed_on(branch)
        branch.exception()
        return before, _has_passed_on(branch)

    assert asyncio.run(main()) == (False, True)


def test_a_cancelled_shield_leaves_only_known_callbacks():
    async def main():
        inner = asyncio.get_running_loop().create_future()
        outer = asyncio.shield(inner)
        outer.cancel()
        await asyncio.wait([outer])
        return [callback for callback, _ in inner._callbacks or ()]

    assert [callback for callback in asyncio.run(main()) if callback is not _LOG_SHIELDED] == []


@pytest.mark.frameworks
def test_a_view_of_flask_is_recognized():
    from flask import Flask

    app = Flask(__name__)
    app.testing = True

    @app.get("/")
    def view():
        with pytest.raises(InvalidTask, match="no effect in a view"):
            check_caller(print, "shop", sys._getframe())
        return "", 204

    assert app.test_client().get("/").status_code == 204


def test_a_select_with_a_hint_or_suffix_is_no_plain_query():
    import sqlalchemy.orm  # noqa: F401 (first, as its import hook may load the module below)
    from sqlalchemy import column, select, table

    from chronosd.handlers.libraries.scarce_connections import _is_plain_query

    orders = table("orders", column("id"))
    plain = select(orders)
    locking = [
        plain.with_hint(orders, "WITH (UPDLOCK)"),
        plain.with_statement_hint("FOR UPDATE"),
        plain.suffix_with("FOR UPDATE"),
    ]
    assert [_is_plain_query(query.compile()) for query in (plain, *locking)] == [True, False, False, False]


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_autocommit_is_found_although_the_dialect_cannot_ask_its_driver(level):
    from sqlalchemy import create_engine

    from chronosd.handlers.libraries.sqlalchemy import is_autocommit

    def cannot_ask(connection):
        raise NotImplementedError

    engine = create_engine("sqlite://", isolation_level=level)
    with engine.connect() as connection:
        engine.dialect.name, engine.dialect.detect_autocommit_setting = "other", cannot_ask
        assert is_autocommit(connection) is (level == "AUTOCOMMIT")
    engine.dispose()


def test_a_renewed_thread_pool_shares_no_mutable_state_with_the_inherited_one():
    def state(executor):
        constants = int | str | FunctionType | NoneType
        return [value for value in vars(executor).values() if not isinstance(value, constants)]

    executor = ThreadPoolExecutor()
    inherited = state(executor)
    preload._renew(executor)
    assert len(state(executor)) == len(inherited) > 0
    assert [value for value in state(executor) if any(value is old for old in inherited)] == []


def test_an_inherited_socket_server_can_be_shut_down_without_its_thread():
    server = BaseServer(None, BaseRequestHandler)
    preload._mark_stopped(server)
    stopping = threading.Thread(target=server.shutdown, daemon=True)
    stopping.start()
    stopping.join(LONG_S)
    assert not stopping.is_alive()


def test_a_thread_that_waits_for_the_gil_is_told_from_one_that_waits_for_a_lock():
    proc, over = Proc("/proc"), threading.Event()

    def compute():
        while not over.is_set():
            pass

    def waits_for(thread):
        call = proc.read(f"/proc/self/task/{thread.native_id}/syscall").split()  # keeps the GIL
        return len(call) > 3 and ("the GIL" if int(call[1], 16) in _gil_addresses() else "a lock")

    computing, waiting = threads = [threading.Thread(target=target) for target in (compute, over.wait)]
    for thread in threads:
        thread.start()
    try:
        wait_until(lambda: (waits_for(computing), waits_for(waiting)) == ("the GIL", "a lock"))
    finally:
        over.set()
        for thread in threads:
            thread.join()


def test_a_profile_finds_the_thread_of_the_pool_that_runs_a_call():
    over = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        try:
            thread = pool.submit(threading.current_thread).result(LONG_S)
            call = pool.submit(over.wait)
            wait_until(call.running)
            pool.calls = {(task := make_task(None)): [call]}
            profile = SimpleNamespace(_executor=SimpleNamespace(default_pool=pool))
            assert WallClock._pool_threads(profile, sys._current_frames()) == {task.id: thread}
        finally:
            over.set()


@pytest.mark.integration
def test_a_fork_calls_its_own_finalizers_at_its_exit_and_not_the_inherited_ones(tmp_path):
    program = """if True:
        import os, weakref
        from chronosd.worker.process import exit_hooks

        weakref.finalize(os, os.write, 1, b"inherited")
        exit_hooks.forget_inherited()
        weakref.finalize(os, os.write, 1, b"own")
        exit_hooks.run()
        os._exit(0)
    """
    assert run_python(tmp_path, "-c", program) == "own"
