"""Redis misbehaves: the worker neither loses, strands nor repeats a task, and goes on by itself."""

import contextlib
import time

import pytest
import redis as redis_py

from chronosd import Client
from chronosd.broker.commands import script
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import GROUP
from chronosd.ipc.board import Cell, RowState, WorkerStatus
from chronosd.task import State
from chronosd.worker.blocking import MANY
from chronosd.worker.state.connections import CYCLE_TIMEOUT_S
from tests.support.daemons.wakeups import wait_for_wakeup
from tests.support.daemons.worker import MakeWorker
from tests.support.processes import paused
from tests.support.servers.monitor import Monitor
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Mode, Proxy
from tests.support.waiting import LONG_S, PROMPT_S, wait_until

HANDLERS = """
async def tick(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)

async def brief(task: Task[Any]) -> None:
    ledger.write("start", task.id, task.attempt)
    await asyncio.sleep(0.01)

async def awaits(task: Task[dict[str, float]]) -> None:
    ledger.write("start", task.id, task.attempt)
    try:
        await asyncio.sleep(task.args.get("s", 0))
        while "s" not in task.args and not os.path.exists(ledger.path.parent / "over"):
            await asyncio.sleep(0.01)
    except asyncio.CancelledError:
        ledger.write("cancelled", task.id, task.attempt)
        raise
    ledger.write("end", task.id, task.attempt)
"""


def lose_replies(proxy: Proxy, mode: Mode = "swallow") -> None:
    """What is on its way is executed and never answered; then the connections break and can be made anew."""
    proxy.mode = mode
    time.sleep(0.03)
    proxy.mode = "reset"
    proxy.mode = "pass"


def test_lost_replies_under_load_neither_lose_strand_nor_repeat_a_task(
    worker: MakeWorker, proxy: Proxy
) -> None:
    """Every fetch whose reply was lost delivered another batch, for which nobody looked."""
    one = worker(HANDLERS, url=proxy.url, concurrency=16)
    ids = one.enqueue_many("brief", 3000)
    one.start()
    for _ in range(12):
        wait_until(lambda: one.succeeded() > 0)
        lose_replies(proxy)
        time.sleep(0.05)
    one.wait_settled(30)
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert one.rows() == []
    assert one.count(Cell.LEASES_LOST) == 0
    assert one.drain() == 0


def test_an_end_that_is_sent_twice_is_no_lost_lease(worker: MakeWorker, proxy: Proxy) -> None:
    """The runner sends again by itself what may be repeated; the second reply says that the entry is gone."""
    one = worker(HANDLERS, url=proxy.url).start()
    one.enqueue("tick")  # the server has every script afterwards
    one.wait_settled()
    task_id = one.enqueue("awaits")
    wait_until(lambda: "run" in one.hash(task_id))
    one.wait_blocked()
    time.sleep(0.1)  # for the last reply to be through the relay: the next one is to be lost
    proxy.mode = "swallow"
    (one.directory / "over").touch()
    wait_until(lambda: one.pending() == 0, what=one.log_tail())
    proxy.mode = "pass"
    for connection in one.connections():
        one.redis.client_kill_filter(_id=connection["id"])
    wait_until(lambda: one.rows() == [])
    assert one.succeeded() == 2
    assert one.count(Cell.LEASES_LOST) == 0
    assert one.log_records("leases lost") == []


def test_lost_replies_do_not_make_a_hoard(worker: MakeWorker, proxy: Proxy) -> None:
    one = worker(HANDLERS, url=proxy.url, concurrency=4)
    one.enqueue_many("awaits", 200, {"s": 0.05})
    one.start()
    most = 0
    wait_until(lambda: one.ledger.entries())
    for _ in range(15):
        proxy.mode = "swallow"
        time.sleep(0.06)
        proxy.mode = "reset"
        most = max(most, one.pending())
        proxy.mode = "pass"
        time.sleep(0.03)
    assert most <= 12
    one.wait_settled(30)
    assert set(one.ledger.starts().values()) == {1}


def test_a_lost_reply_of_the_blocking_read_strands_no_task(worker: MakeWorker, proxy: Proxy) -> None:
    one = worker(HANDLERS, url=proxy.url, queues={"default": 2, "other": 1}).start()
    for name in ("default", "other"):
        one.wait_blocked()
        proxy.mode = "swallow"
        task_id = one.enqueue("tick", queue=name)
        wait_until(lambda name=name: one.pending(name) == 1)
        proxy.mode = "reset"
        proxy.mode = "pass"
        wait_until(lambda task_id=task_id: one.ledger.starts()[task_id], what=one.log_tail())
    one.wait_settled()
    assert set(one.ledger.starts().values()) == {1}


def test_an_idle_worker_starts_what_arrives_without_another_round_trip(
    worker: MakeWorker, redis_url: str
) -> None:
    """Its body comes with the reply of the blocking read. With one slot nothing else is asked meanwhile."""
    one = worker(HANDLERS, concurrency=1).start()
    one.enqueue("tick")  # the server has every script afterwards
    one.wait_settled()
    one.wait_blocked()
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        task_id = one.enqueue("awaits")
        wait_until(lambda: one.ledger.starts()[task_id])
    fetch = script("fetch").sha
    assert [words for words in seen.commands if words[0] == "EVALSHA" and words[1] == fetch] == []
    (one.directory / "over").touch()
    one.wait_settled()


def test_of_many_queues_a_fetch_takes_in_what_arrives(worker: MakeWorker, redis_url: str) -> None:
    """The script behind the blocking read looks into every queue: with 300 it took two milliseconds, for each
    task that came."""
    one = worker(HANDLERS, queues={f"q{i}": 1 for i in range(MANY)}).start()
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        for name in ("q0", f"q{MANY - 1}"):
            one.wait_blocked()
            task_id = one.enqueue("tick", queue=name)
            wait_until(lambda task_id=task_id: one.ledger.starts()[task_id])
    assert script("arrivals").sha not in [words[1] for words in seen.commands if words[0] == "EVALSHA"]


def test_what_was_delivered_without_its_knowing_is_started_by_the_next_blocking_read(
    worker: MakeWorker,
) -> None:
    """A read that brings nothing has looked for it all the same, and marked it as running."""
    one = worker(HANDLERS).start(go=False)
    task_id = one.enqueue("tick")
    one.redis.xreadgroup(GROUP, "another", {one.queue.stream: ">"})
    (entry,) = one.redis.xpending_range(one.queue.stream, GROUP, "-", "+", 1)
    one.redis.xclaim(one.queue.stream, GROUP, one.consumer, 0, [entry["message_id"]])
    one.wait_message("ready")
    one.link.send({"t": "go"})
    one.wait_settled()
    assert one.ledger.starts() == {task_id: 1}


@pytest.mark.parametrize("where", ["in the socket of a process that stands still", "on the line"])
def test_what_arrives_late_is_not_started_before_its_lease_is_looked_at(
    worker: MakeWorker, proxy: Proxy, where: str
) -> None:
    """The reply to the blocking read was there, for long enough for others to take over what it brings."""
    one = worker(HANDLERS, url=proxy.url).start()
    one.wait_blocked()
    with contextlib.ExitStack() as late:
        if where == "on the line":
            proxy.mode = "mute"
            late.callback(setattr, proxy, "mode", "pass")
        else:
            late.enter_context(paused(one.pid))
        lost = one.enqueue("tick")
        wait_until(lambda: one.pending() == 1)
        (entry,) = one.redis.xpending_range(one.queue.stream, GROUP, "-", "+", 1)
        one.redis.xclaim(one.queue.stream, GROUP, "another", 0, [entry["message_id"]])
        time.sleep(1.2)
    kept = one.enqueue("tick")
    wait_until(lambda: one.ledger.starts()[kept], what=one.log_tail())
    wait_until(lambda: not one.rows(), what=one.log_tail())
    assert one.ledger.starts()[lost] == 0
    assert one.pending() == 1


def test_a_lost_reply_just_before_a_drain_is_handed_back(worker: MakeWorker, proxy: Proxy) -> None:
    one = worker(HANDLERS, url=proxy.url).start()
    one.wait_blocked()
    proxy.mode = "swallow"
    one.enqueue("tick")
    wait_until(lambda: one.pending() == 1)
    proxy.mode = "reset"
    proxy.mode = "pass"
    assert one.drain() == 0
    assert one.pending() == 0, one.log_tail()
    assert one.redis.xlen(one.queue.stream) + len(one.ledger.entries()) == 1


@pytest.mark.parametrize("mode", ["reset", "refuse", "mute"])
def test_a_broken_line_under_load_loses_and_repeats_nothing(
    worker: MakeWorker, proxy: Proxy, mode: Mode
) -> None:
    one = worker(HANDLERS, url=proxy.url, concurrency=16)
    ids = one.enqueue_many("brief", 1000)
    one.start()
    for _ in range(3):
        wait_until(lambda: one.succeeded() > 0)
        proxy.mode = mode
        time.sleep(0.2)
        proxy.mode = "pass"
        time.sleep(0.05)
    one.wait_settled(30)
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert len(one.log_records("redis failed")) < 10


def test_a_line_that_is_down_for_a_while_is_not_hammered(worker: MakeWorker, proxy: Proxy) -> None:
    one = worker(HANDLERS, url=proxy.url).start()
    one.wait_blocked()
    proxy.mode = "reset"
    before = proxy.accepted
    time.sleep(1.5)
    assert proxy.accepted - before < 40
    proxy.mode = "pass"
    task_id = one.enqueue("tick")
    wait_until(lambda: one.ledger.starts()[task_id], timeout_s=PROMPT_S)
    assert len(one.log_records("redis failed")) <= 2
    one.wait_log("redis recovered")


def test_hundreds_of_quick_disconnects_end_nothing(worker: MakeWorker) -> None:
    """The worker may recover after each burst: failures in a row double its pause, up to 2 s."""
    one = worker(HANDLERS).start()
    ids: list[str] = []

    def disconnect() -> int:
        ids.extend(one.enqueue_many("tick", 5))
        return sum(one.redis.client_kill_filter(_id=connection["id"]) for connection in one.connections())

    for _ in range(50):
        for _ in range(4):
            wait_until(disconnect, what="a connection to kill")
        ids.append(one.enqueue("tick"))
        wait_until(lambda: one.ledger.starts()[ids[-1]], what="a task after the burst")
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys(ids, 1)
    assert one.drain() == 0


@pytest.mark.parametrize("error", [True, False], ids=["UNBLOCKED", "as if by its timeout"])
def test_blocking_reads_that_an_operator_ends_end_nothing(worker: MakeWorker, error: bool) -> None:
    one = worker(HANDLERS).start()
    for _ in range(8):
        one.wait_blocked()
        for connection in one.connections():
            one.redis.client_unblock(int(connection["id"]), error=error)
        task_id = one.enqueue("tick")
        wait_until(
            lambda task_id=task_id: one.ledger.starts()[task_id], timeout_s=PROMPT_S, what=one.log_tail()
        )
    one.wait_settled()


def test_scripts_that_are_flushed_under_load_are_loaded_again(worker: MakeWorker) -> None:
    one = worker(HANDLERS, concurrency=16)
    ids = one.enqueue_many("brief", 1500)
    one.start()
    while not one.settled():
        one.redis.script_flush()
        time.sleep(0.01)
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys(ids, 1)


def test_a_flushed_server_has_its_groups_again_within_two_seconds(
    worker: MakeWorker, fresh_server: EmbeddedServer
) -> None:
    one = worker(HANDLERS, server_url=fresh_server.url, concurrency=16, queues={"default": 2, "other": 1})
    one.enqueue_many("brief", 2000)
    one.start()
    for _ in range(3):
        wait_until(lambda: one.succeeded() > 0)
        one.redis.flushall()
        for name in one.queues:
            task_id = one.enqueue("tick", queue=name)
            wait_until(lambda i=task_id: one.ledger.starts()[i], timeout_s=PROMPT_S, what=one.log_tail())
    one.wait_blocked()
    one.redis.flushall()
    for name in one.queues:
        task_id = one.enqueue("tick", queue=name)
        wait_until(lambda i=task_id: one.ledger.starts()[i], timeout_s=PROMPT_S, what=one.log_tail())
    one.wait_settled()
    cycles = one.count(Cell.CYCLES)
    time.sleep(0.5)
    assert one.count(Cell.CYCLES) - cycles < 20
    assert one.drain() == 0


def test_a_key_of_the_wrong_type_stops_its_queue_and_no_other(worker: MakeWorker, redis_url: str) -> None:
    """One blocking read asks for all queues: the one at fault failed it for all, and every cycle paused."""
    queues = {"a": 3, "b": 2, "c": 1}
    one = worker(HANDLERS, queues=queues)
    one.redis.set(one.queues["b"].stream, "not a stream")
    one.start()
    for name in ("a", "c"):
        wait_for_wakeup(redis_url, one.ledger, lambda name=name: one.enqueue("tick", queue=name))
    before = one.count(Cell.CYCLES)
    time.sleep(1)
    assert one.count(Cell.CYCLES) - before < 40
    assert len(one.log_records("redis failed")) <= 3
    one.redis.delete(one.queues["b"].stream)
    task_id = one.enqueue("tick", queue="b")
    wait_until(lambda: one.ledger.starts()[task_id], timeout_s=PROMPT_S, what=one.log_tail())
    one.wait_settled()
    assert one.drain() == 0


def test_a_queue_at_fault_does_not_slow_the_others_down(worker: MakeWorker) -> None:
    one = worker(HANDLERS, queues={"a": 3, "b": 2}, concurrency=16).start()

    def drained_after() -> float:
        began = time.monotonic()
        one.enqueue_many("tick", 2500, queue="a")
        wait_until(lambda: one.redis.xlen(one.queues["a"].stream) == 0)
        return time.monotonic() - began

    healthy_s = drained_after()
    one.redis.set(one.queues["b"].stream, "not a stream")
    assert drained_after() < 4 * healthy_s + 5
    assert one.drain() == 0


def test_ends_that_their_queue_refuses_are_told_once_it_takes_them(worker: MakeWorker) -> None:
    one = worker(HANDLERS, queues={"a": 3, "b": 2}).start()
    task_id = one.enqueue("awaits", queue="b")
    wait_until(lambda: one.rows(RowState.RUNNING))
    stream = one.queues["b"].stream
    one.redis.rename(stream, stream + "x")
    one.redis.set(stream, "not a stream")
    (one.directory / "over").touch()
    wait_until(lambda: one.rows(RowState.SUCCEEDED))
    other = one.enqueue("tick", queue="a")
    wait_until(lambda: one.ledger.starts()[other])
    assert one.rows(RowState.SUCCEEDED)
    one.redis.rename(stream + "x", stream)
    one.wait_settled()
    assert one.rows() == []
    assert one.hash(task_id, "b") == {}


def test_an_end_that_is_refused_is_not_sent_all_the_time_though_the_queue_gives_out_tasks(
    worker: MakeWorker,
) -> None:
    """Each fetch that was answered made the queue a well one: the end went out again at once, and a line to
    the log, thousands of times a second."""
    one = worker(HANDLERS)
    one.redis.set(one.queue.completed, "not a sorted set")
    one.start()
    kept = one.enqueue("tick", retention="1m")
    wait_until(lambda: one.ledger.starts()[kept])
    before, until = one.count(Cell.CYCLES), time.monotonic() + 1
    while time.monotonic() < until:
        one.enqueue("tick")
        time.sleep(0.02)
    assert one.count(Cell.CYCLES) - before < 500, "three or four for each task"
    assert len(one.log_records("redis failed")) <= 2
    one.redis.delete(one.queue.completed)
    one.wait_settled()
    assert one.ids(State.COMPLETED) == {kept}
    assert len(one.ledger.starts()) == sum(one.ledger.starts().values()) > 1
    assert one.drain() == 0


def test_a_hung_server_delays_no_timeout_and_ends_no_task(
    worker: MakeWorker, fresh_server: EmbeddedServer
) -> None:
    """Timeouts were armed by the cycle after the start: while Redis hung there was none, and the supervisor
    would have killed the worker for a handler that nobody had cancelled.
    """
    one = worker(
        HANDLERS,
        server_url=fresh_server.url,
        handlers={"short": {"import": "{module}:awaits", "timeout": "300ms"}},
    ).start()
    ids = [one.enqueue("awaits") for _ in range(3)]
    short = one.enqueue("short", {"s": 60})
    wait_until(lambda: len(one.ledger.starts()) == 4)
    assert fresh_server.pid is not None
    with paused(fresh_server.pid):
        began = time.monotonic()
        wait_until(lambda: one.ledger.entries("cancelled"))
        assert time.monotonic() - began < CYCLE_TIMEOUT_S - 1, "the timeout has waited for the cycle"
        (one.directory / "over").touch()
        wait_until(lambda: len(one.ledger.ends()) == 3)
        time.sleep(0.5)
    one.wait_settled()
    assert one.ledger.starts() == dict.fromkeys([*ids, short], 1)
    assert one.message(short)["last_err"].startswith("TimeoutError")


def test_a_server_that_restarts_loses_no_task(worker: MakeWorker, fresh_server: EmbeddedServer) -> None:
    one = worker(HANDLERS, server_url=fresh_server.url, concurrency=8)
    ids = one.enqueue_many("brief", 600)
    one.start()
    wait_until(lambda: one.succeeded() > 50)
    fresh_server.kill()
    wait_until(lambda: one.log_records("redis failed"))
    fresh_server.start()
    wait_until(lambda: _answers(one.redis))
    one.wait_settled(30)
    assert one.ledger.starts() == dict.fromkeys(ids, 1)


def _answers(redis: redis_py.Redis) -> bool:
    try:
        return bool(redis.ping())
    except redis_py.RedisError:
        return False


def test_an_idle_worker_waits_at_the_server_that_was_promoted(
    worker: MakeWorker, fresh_server: EmbeddedServer, redis_url: str
) -> None:
    """The connection of its blocking read stayed at the demoted one, which refused every read. So the worker
    asked for work twenty times a second, until it was restarted."""
    with Proxy(fresh_server.url) as address, contextlib.closing(connect(fresh_server.url)) as demoted:
        one = worker(HANDLERS, url=address.url, concurrency=1).start()
        wait_until(lambda: any("b" in c["flags"] for c in demoted.client_list()), what=one.log_tail())
        with Client(fresh_server.url, namespace=one.config.namespace, timeout=LONG_S) as client:
            client.enqueue("awaits", {}, queue=one.queue.name)
        wait_until(lambda: one.rows(RowState.RUNNING))
        address.upstream = redis_url
        demoted.replicaof("127.0.0.1", 1)
        (one.directory / "over").touch()
        one.wait_blocked()


def test_a_drain_while_redis_is_away_ends_soon_and_leaves_the_rest_on_the_board(
    worker: MakeWorker, fresh_server: EmbeddedServer
) -> None:
    one = worker(HANDLERS, server_url=fresh_server.url).start()
    one.enqueue_many("awaits", 5)
    wait_until(lambda: len(one.ledger.starts()) == 5)
    fresh_server.kill()
    (one.directory / "over").touch()
    began = time.monotonic()
    assert one.drain(timeout=60) == 0
    assert time.monotonic() - began < PROMPT_S
    assert len(one.ledger.ends()) == 5
    assert [row.state for row in one.rows()] == [RowState.SUCCEEDED] * 5


def test_a_drain_does_not_wait_for_ever_for_a_queue_that_takes_nothing(worker: MakeWorker) -> None:
    one = worker(HANDLERS, queues={"a": 3, "b": 2}).start()
    one.enqueue("awaits", queue="b")
    wait_until(lambda: one.rows(RowState.RUNNING))
    one.redis.rename(one.queues["b"].stream, "elsewhere:" + one.queues["b"].stream)
    one.redis.set(one.queues["b"].stream, "not a stream")
    (one.directory / "over").touch()
    wait_until(lambda: one.rows(RowState.SUCCEEDED))
    assert one.drain(wait_s=10) == 0
    assert [row.state for row in one.rows()] == [RowState.SUCCEEDED]


@pytest.mark.parametrize("limit", ["stall_timeout", "a stop"])
def test_a_replaced_worker_does_not_wait_for_ever_to_store_a_result(
    worker: MakeWorker, proxy: Proxy, limit: str
) -> None:
    one = worker(HANDLERS, url=proxy.url, stall_timeout="2s" if limit == "stall_timeout" else "1h").start()
    one.enqueue("awaits", retention="1h")
    wait_until(one.ledger.starts)
    proxy.mode = "refuse"
    (one.directory / "over").touch()
    assert one.link.send({"t": "drain", "timeout": None})
    wait_until(lambda: one.rows(RowState.FINISHING) and one.count(Cell.STATE) >= WorkerStatus.DRAINING)
    if limit == "a stop":
        assert one.link.send({"t": "drain", "timeout": 3600})
    assert one.wait() == 0
    assert [row.state for row in one.rows()] == [RowState.FINISHING]
