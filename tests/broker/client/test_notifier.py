"""Waiters wake when their task is written. Their pauses are made endless, so only a write ends them."""

import asyncio
import gc
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from chronosd import AsyncClient, Chain, Client, Group, ResultTimeout, State, TaskFailed, TaskRemoved
from chronosd.broker.commands import redis_command, send, send_all
from chronosd.broker.connection import tracking
from chronosd.broker.keys import Namespace
from chronosd.client import notifier, polling
from chronosd.client.status import read_state
from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT
from tests.support.servers.monitor import Monitor
from tests.support.servers.notification_filter import NotificationFilter
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S, PROMPT_S, promptly, wait_until


def run(client, *words):
    return client.core.drive(send(redis_command(*words)))


def key_of(client, task):
    return client.core.namespace.queue(task.queue).task(task.id)


def end(client, task, state=State.COMPLETED):
    ended = getattr(client.core.namespace.queue(task.queue), state.label)
    writes = [("HSET", key_of(client, task), "state", int(state)), ("ZADD", ended, 2e9, task.id)]
    client.core.drive(send_all([redis_command(*words) for words in writes]))


def listeners(client):
    return [*client.core.notifier._listeners]


def tracked(client):
    """Counts the waiters whose read the server has confirmed."""
    with client.core.notifier._lock:
        groups = [group for one in listeners(client) for group in one.waiters.values()]
        return sum(waiter.is_tracked for group in groups for waiter in group)


def wait_briefly(client, task):
    with pytest.raises(ResultTimeout):
        client.result(task, timeout=0.02)


def prove(client, queue="default"):
    task = client.enqueue("other", queue=queue)

    def is_proved():
        wait_briefly(client, task)
        node = client.core.dispatcher.runner.node_of(key_of(client, task))
        return any(one.node is node for one in listeners(client))

    wait_until(is_proved, what="a working connection")


@pytest.fixture(autouse=True)
def _patience(monkeypatch):
    monkeypatch.setattr(tracking, "_SILENT_S", LONG_S)  # a busy machine must not look like a failed server


@pytest.fixture
def only_push(monkeypatch):
    def begin(client, queue="default"):
        prove(client, queue)
        monkeypatch.setattr(polling.Pace, "pause_s", lambda *_: 3600.0)
        monkeypatch.setattr(polling, "_FREE_WAKES", 1000)

    return begin


@pytest.fixture
def threads():
    with ThreadPoolExecutor(8) as pool:
        yield pool


@pytest.fixture(params=["sync", "async"])
def wait(request, threads):
    """Waits for a result in another thread, and returns its future once the server tracks the task."""

    async def in_loop(client, task):
        try:
            return await AsyncClient.sharing(client).result(task, timeout=LONG_S)
        finally:
            await client.core._batchers.pop(asyncio.get_running_loop()).aclose()

    def wait(client, task):
        before = tracked(client)
        if request.param == "sync":
            future = threads.submit(client.result, task, timeout=LONG_S)
        else:
            future = threads.submit(asyncio.run, in_loop(client, task))
        wait_until(lambda: tracked(client) > before or future.done(), what="the waiter")
        return future

    return wait


@pytest.mark.parametrize("error", [None, TaskFailed, TaskRemoved])
def test_the_end_of_a_task_wakes_its_waiter(client, only_push, wait, error):
    only_push(client)
    waiting = wait(client, task := client.enqueue("job"))
    with promptly():
        if error is TaskRemoved:
            client.cancel(task)
        else:
            end(client, task, State.ARCHIVED if error else State.COMPLETED)
        assert type(waiting.exception(LONG_S)) is (error or type(None))


def test_a_write_between_the_poll_and_the_pause_is_not_missed(client, only_push, monkeypatch):
    only_push(client)
    task, until_written = client.enqueue("job"), notifier.Notifier.until_written
    monkeypatch.setattr(notifier.Notifier, "until_written", lambda *a: end(client, task) or until_written(*a))
    with promptly():
        assert client.result(task, timeout=LONG_S) is None


def test_a_woken_waiter_reads_once(fresh_server, only_push, wait):
    with Client(fresh_server.url, timeout=LONG_S) as client:
        only_push(client)
        waiting = wait(client, task := client.enqueue("job"))
        with Monitor(fresh_server.url.removeprefix("unix://")) as seen:
            end(client, task)
            waiting.result(LONG_S)
    assert [line.split('"')[1] for line in seen.sent if key_of(client, task) in line] == ["HSET", "HMGET"]


def test_waiting_threads_share_one_connection_and_start_no_thread(client, only_push, threads):
    only_push(client)
    tasks = [client.enqueue("job") for _ in range(4)]
    waiting = []
    for task in (*tasks, tasks[0]):
        waiting.append(threads.submit(client.result, task, timeout=LONG_S))
        wait_until(lambda: tracked(client) == len(waiting))
    assert len(listeners(client)) == 1
    wait_until(lambda: not any(thread.name.endswith("(_connect)") for thread in threading.enumerate()))
    with promptly():
        for task, future in zip(tasks, waiting, strict=False):  # each one has been reading for the others
            end(client, task)
            future.result(LONG_S)
        waiting[-1].result(LONG_S)


def test_the_other_coroutines_wake_after_their_reader_is_cancelled(client, only_push):
    only_push(client)
    tasks = client.enqueue_many([("job", {})] * 200)

    async def main():
        async with AsyncClient.sharing(client) as waiter:
            waiting = [asyncio.create_task(waiter.result(task, timeout=LONG_S)) for task in tasks]
            await asyncio.to_thread(wait_until, lambda: tracked(client) == len(tasks))
            assert len(listeners(client)) == 1
            waiting[0].cancel()
            for task in tasks[1:]:
                end(client, task)
            assert await asyncio.gather(*waiting[1:]) == [None] * 199

    with promptly():
        asyncio.run(main())


def test_a_watcher_wakes_at_each_change(client, only_push, threads):
    only_push(client)
    changes = client.watch(task := client.enqueue("job"))
    assert next(changes)[0] is State.PENDING
    for field, value in (("progress", '[1,2,"",3]'), ("state", int(State.COMPLETED))):
        change = threads.submit(next, changes)
        wait_until(lambda: tracked(client))
        with promptly():
            run(client, "HSET", key_of(client, task), field, value)
            assert change.result(LONG_S)[1].done == 1


@pytest.mark.parametrize("size", [0, 2, 300], ids=["chain", "group", "large group"])
def test_the_end_of_a_workflow_wakes_its_waiter(client, only_push, wait, size):
    only_push(client)
    group = Group()
    for _ in range(size):
        group.add("job", retention="1h")
    started = (
        client.enqueue_group(group) if size else client.enqueue_chain(Chain().then("job", retention="1h"))
    )
    waiting = wait(client, started)
    with promptly():
        for task in started.members if size else [started.first]:
            end(client, task)
        assert waiting.result(LONG_S) == ([None] * size if size else None)


def test_a_task_that_keeps_writing_is_read_no_more_often_than_by_polling():
    poller = polling.Poller(float("inf"), notifier=notifier.Notifier(None))
    poller.pace = polling.Pace(0.0, 3600.0, 3600.0)
    queue, read = Namespace("chronos").queue("q"), redis_command("HGET", "k", "state")
    pauses = [[step.sleeper is None for step in poller.pause_until_changed(queue, read, 1)] for _ in range(5)]
    assert pauses == [[False]] * 4 + [[True, False]]


def test_a_waiter_survives_the_loss_of_its_tracking_connection(fresh_server, wait):
    with Client(fresh_server.url, timeout=LONG_S) as client, connect(fresh_server.url) as redis:
        prove(client)
        waiting, (lost,) = wait(client, task := client.enqueue("job")), listeners(client)
        (found,) = (one for one in redis.client_list() if one["name"] == "chronosd-waiter")
        redis.client_kill_filter(_id=found["id"])
        wait_until(lambda: lost not in listeners(client) and tracked(client), what="a new connection")
        end(client, task)
        assert waiting.result(LONG_S) is None
        client.close()
        wait_until(lambda: "chronosd-waiter" not in str(redis.client_list()))


@pytest.mark.parametrize("obstacle", ["proxy", "-client", "-set", "-@scripting -@write"])
def test_without_notifications_a_waiter_polls(fresh_server, monkeypatch, threads, obstacle):
    monkeypatch.setattr(notifier, "_SAFETY_S", (3600.0, 3600.0))
    if obstacle == "proxy":
        monkeypatch.setattr(tracking, "_SILENT_S", 0.2)
    with NotificationFilter(fresh_server.url) as proxy, Client(fresh_server.url, timeout=LONG_S) as writer:
        run(
            writer,
            "ACL",
            "SETUSER",
            "reader",
            "on",
            ">secret",
            "~*",
            "+@all",
            *obstacle.removeprefix("proxy").split(),
        )
        url = proxy.url if obstacle == "proxy" else f"{fresh_server.url}?username=reader&password=secret"
        with Client(url, timeout=LONG_S) as client, promptly():
            waiting = threads.submit(client.result, task := writer.enqueue("job"), timeout=LONG_S)
            tried = client.core.notifier._connect_at
            wait_until(lambda: tried and float("inf") not in tried.values(), what="the failed connection")
            end(writer, task)
            assert (waiting.result(LONG_S), listeners(client)) == (None, [])


ABANDONED = """
import asyncio, sys
from chronosd import AsyncClient, Client, ResultTimeout
from tests.broker.client.test_notifier import listeners, prove, tracked, tracking, wait_until

tracking._SILENT_S = 3600
prove(client := Client(sys.argv[1], namespace=sys.argv[2], timeout=60))
task, waiter, loops = client.enqueue("job"), AsyncClient.sharing(client), []
for count in (1, 2):
    loops.append(loop := asyncio.new_event_loop())
    waiting = loop.create_task(waiter.result(task, timeout=3600))
    wait_until(lambda: loop.run_until_complete(asyncio.sleep(0.02)) or tracked(client) == count)
try:
    asyncio.run(waiter.result(task, timeout=0.3))
except ResultTimeout:
    assert len(listeners(client)) == 2
for loop in loops:
    loop.close()
client.close()
assert listeners(client) == []
"""


def test_many_event_loops_take_two_connections_and_closed_loops_keep_none(redis_url, namespace):
    run_program(ABANDONED, redis_url, namespace)  # its abandoned coroutines would raise in a later test


def run_program(program, *args):
    env = {"PYTHONPATH": str(ROOT)}
    done = fork_server.run("-c", program, *args, cwd=ROOT, env=env, timeout_s=LONG_S)
    assert done.returncode == 0, done.stderr


def test_an_unclosed_client_keeps_no_connection_until_a_garbage_collection(redis_url, namespace):
    client = Client(redis_url, namespace=namespace, timeout=LONG_S)
    prove(client)
    (listener,) = map(weakref.ref, listeners(client))
    gc.disable()
    try:
        client.core.notifier._listeners.clear()
        wait_until(lambda: listener() is None, timeout_s=PROMPT_S)
    finally:
        gc.enable()


def test_a_pause_ends_although_the_clock_is_frozen(client, monkeypatch):
    prove(client)
    task, queue = client.enqueue("job"), client.core.namespace.queue("default")
    pause = client.core.notifier.until_written(queue.probe, read_state(queue, task.id), State.PENDING, 0.05)
    monkeypatch.setattr(notifier, "monotonic", lambda: 1e9)
    pause.sleep(0.01)
    assert not pause.is_woken


def test_a_waiter_wakes_through_tls(redis_url, namespace, only_push, wait):
    with (
        TlsEnd(redis_url) as tls,
        Client(tls.url(f"ssl_ca_certs={CERTIFICATE}"), namespace=namespace, timeout=LONG_S) as client,
    ):
        only_push(client)
        waiting = wait(client, task := client.enqueue("job"))
        with promptly():
            end(client, task)
            assert waiting.result(LONG_S) is None


def test_a_waiter_wakes_on_each_node_and_follows_a_moved_slot(cluster, namespace, threads):
    first, second = cluster.primaries[:2]
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        for node in (second, first):
            prove(client, queue := cluster.queue_on(node))
        task = client.enqueue("job", queue=queue)
        waiting = threads.submit(client.result, task, timeout=LONG_S)
        wait_until(lambda: tracked(client))
        cluster.move_slot(key_of(client, task), second)
        try:
            end(client, task)
            assert waiting.result(LONG_S) is None
        finally:
            cluster.move_slot(key_of(client, task), first)


@pytest.mark.slow
def test_a_waiter_follows_a_failover(tmp_path, threads):
    with Sentinels(tmp_path) as sentinels, Client(sentinels.url, timeout=LONG_S) as client:
        prove(client)
        task, old = client.enqueue("job"), sentinels.primary
        run(client, "WAIT", 1, 0)
        waiting = threads.submit(client.result, task, timeout=LONG_S)
        wait_until(lambda: tracked(client))
        sentinels.servers[old].kill()
        wait_until(lambda: tracked(client) and listeners(client)[0].connection.server[1] != old)
        end(client, task)
        assert waiting.result(LONG_S) is None


PRELOADED = """
import os, sys, warnings
from chronosd import Client
from tests.broker.client.test_notifier import end, polling, prove, tracked, tracking, wait_until

tracking._SILENT_S = 3600
client = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
prove(client)
wait_until(lambda: len(os.listdir("/proc/self/task")) == 1)
warnings.simplefilter("error", DeprecationWarning)
if os.fork():
    assert os.wait()[1] == 0
    prove(client)  # the child has left its parent's connection alone
    sys.exit()
warnings.simplefilter("ignore")
import gevent.monkey; gevent.monkey.patch_all()  # as gunicorn's worker does
prove(client)
polling.Pace.pause_s = lambda *_: 3600.0
tasks = client.enqueue_many([("job", {})] * 20)
waiting = [gevent.spawn(client.result, task, timeout=3600) for task in tasks]
while tracked(client) < len(tasks):
    gevent.sleep(0.01)
for task in tasks:
    end(client, task)
assert [one.get() for one in waiting] == [None] * 20
"""


def test_waiters_wake_under_gevent_after_a_fork(redis_url, namespace):
    run_program(PRELOADED, redis_url, namespace)
