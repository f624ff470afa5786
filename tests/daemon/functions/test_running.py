"""Functions in a real daemon, enqueued by real programs."""

import textwrap

import pytest

from chronosd import Inspector, State, TaskFailed
from tests.support.daemons import fork_server
from tests.support.waiting import LONG_S, wait_until

CONFIG = {"handlers": ["handlers"]}
HANDLERS = """
    import asyncio, threading
    from concurrent.futures import ThreadPoolExecutor
    from datetime import date, timedelta
    from chronosd import Kind, current_task, handler

    @handler(retention="1h")
    def later(day: date, days: int = 1) -> date:
        return current_task().step("add", lambda: days) * timedelta(1) + day

    @handler(retention="1h")
    async def parent(day: date) -> list[date]:
        with ThreadPoolExecutor() as pool:  # its thread has no context
            tasks = [await later.aenqueue(day), pool.submit(later.enqueue, day, 2).result()]
        return [await task.aresult(timeout=60) for task in tasks]

    @Kind("plain").handler
    def plain(task):
        return current_task() is task
"""
PRODUCER = """
    import asyncio, multiprocessing
    from concurrent.futures import ThreadPoolExecutor
    from datetime import date
    from asgiref.sync import async_to_sync
    from chronosd import Client, connect
    from handlers import later, parent

    DAY = date(2026, 1, 1)
    connect(Client.from_config("chronos.yaml", timeout=60))

    async def ask(days):
        return await (await later.aenqueue(DAY, days)).aresult()

    def in_every_way(days):
        found = later.enqueue(DAY, days).result(), asyncio.run(ask(days)), async_to_sync(ask)(days)
        assert [one.day for one in found] == [days + 1] * 3, found

    with ThreadPoolExecutor() as threads:
        list(threads.map(in_every_way, range(4)))
    in_every_way(4)
    with multiprocessing.get_context("fork").Pool(2) as children:
        children.map(in_every_way, range(4))
    in_every_way(5)
    print([one.day for one in parent.enqueue(DAY).result()])
"""


def python(source, cwd, env):
    return fork_server.run("-c", textwrap.dedent(source), cwd=cwd, env=env, timeout_s=LONG_S)


@pytest.mark.parametrize("preload", [False, True])
def test_the_default_client_works_in_threads_loops_forks_and_workers(daemon, preload):
    one = daemon(config=CONFIG, handlers=HANDLERS, preload=preload, env={"CHRONOSD_CONFIG": None}).start()
    done = python(PRODUCER, one.directory, one.environment)
    assert done.stdout == "[2, 3]\n", done.stderr


def test_the_default_client_is_found_at_first_use(daemon, tmp_path, redis_url):
    named, here = daemon(namespace="named"), daemon(namespace="here")
    bare = {name: value for name, value in here.environment.items() if not name.startswith("CHRONOSD_")}
    url = bare | {"CHRONOSD_REDIS_URL": redis_url}
    source = "import chronosd; print(chronosd.default_async_client().namespace)"
    assert (
        python(source, here.directory, url | {"CHRONOSD_CONFIG": str(named.config_path)}).stdout == "named\n"
    )
    assert python(source, here.directory, url).stdout == "here\n"
    assert python(source, tmp_path, url).stdout == "chronos\n"
    assert "no client to enqueue with" in python(source, tmp_path, bare).stderr


def test_a_producer_by_kind_and_json_reaches_it_also_under_its_old_name(daemon, client):
    daemon(config={"handlers": ["handlers", {"old": "handlers:later"}]}, handlers=HANDLERS).start()

    def result(kind, args):
        return client.result(client.enqueue(kind, args, retention="1h"), timeout=LONG_S)

    assert result("handlers.later", {"days": 2, "day": "2026-01-01"}) == "2026-01-03"
    assert result("old", {"day": "2026-01-01"}) == "2026-01-02"
    assert result("plain", {}) is True
    with pytest.raises(TaskFailed, match="day: Field required"):
        result("old", None)


def test_an_unknown_argument_waits_for_newer_code_for_a_day(daemon, client, redis, namespace):
    one = daemon(config=CONFIG, handlers=HANDLERS).start()
    args = {"day": "2026-01-01", "dry_run": True}
    waiting, overdue = (
        client.enqueue(kind, args, max_retry=0, retention="1h", delay="1h")
        for kind in ("handlers.later", "handlers.parent")
    )
    redis.hset(f"{namespace}:{{default}}:t:{overdue.id}", "unknown_since", 1)
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        for task in (waiting, overdue):
            inspector.run_task(task.id)
        with pytest.raises(TaskFailed, match="no parameter 'dry_run'"):
            client.result(overdue, timeout=LONG_S)
        wait_until(lambda: client.status(waiting).state is State.RETRY)
        assert redis.hexists(f"{namespace}:{{default}}:t:{waiting.id}", "unknown_since")
        told = " ".join(one.run_command("doctor").stdout.split())
        assert "did not recognize the kind or an argument" in told
        assert "chronosd task ls default retry" in told
        one.stop()
        inspector.run_task(waiting.id)
    one.write_handlers(HANDLERS.replace("days: int = 1", "days: int = 1, dry_run=False"))
    one.start()
    assert client.result(waiting, timeout=LONG_S) == "2026-01-02"


FAILING = """
    import asyncio, builtins, os, threading
    from chronosd import current_task, handler

    @handler("fail", retry_on=OSError, retry={"base": "1ms"})
    def fail(error: str):
        if current_task().attempt == 1:
            raise getattr(builtins, error)

    @handler("crash", retry_on=())
    def crash():
        if current_task().attempt == 1:
            os._exit(1)

    @handler("wait", timeout="1h", retry_on=TimeoutError, retry={"base": "1ms"})
    async def wait():
        await asyncio.Event().wait()

    @handler("block", timeout="50ms", retry_on=())
    def block():
        threading.Event().wait()
"""


def ending(client, kind, **args):
    """The final state of a task, and the retries that it has used."""
    task = client.enqueue(kind, args, max_retry=1, retention="1h")
    wait_until(lambda: client.status(task).done)
    with Inspector.sharing(client) as inspector:
        shown = inspector.show_task("default", task.id)
    return shown.state, shown.message.retried


def test_retry_on_covers_errors_and_timeouts_but_not_crashes(daemon, client):
    final = {"import": "handlers:wait", "timeout": "50ms", "retry_on": []}
    handlers = ["handlers", {"wait": {"timeout": "50ms", "retry_on": None}, "wait once": final}]
    daemon(config={"handlers": handlers}, handlers=FAILING, kill_grace="1h").start()
    assert ending(client, "fail", error="ConnectionError") == (State.COMPLETED, 1)
    assert ending(client, "fail", error="KeyError") == (State.ARCHIVED, 0)
    assert ending(client, "wait") == (State.ARCHIVED, 1)
    assert ending(client, "wait once") == (State.ARCHIVED, 0)
    assert ending(client, "crash") == (State.COMPLETED, 1)


@pytest.mark.parametrize("pools", [{}, {"main": {"queues": ["default"], "concurrency": 1}}])
def test_retry_on_covers_the_timeout_of_a_sync_function(daemon, client, pools):
    daemon(config=CONFIG, handlers=FAILING, kill_grace="1h" if pools else "100ms", pools=pools).start()
    assert ending(client, "block") == (State.ARCHIVED, 0)
