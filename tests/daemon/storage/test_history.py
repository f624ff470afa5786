"""The records that workers keep of ended tasks, and that no task depends on them."""

import pytest

from chronosd import Chain, Client, Inspector, Worker, handler
from chronosd.broker.keys import Field
from tests.support.interfaces.views import page
from tests.support.servers.monitor import Monitor
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import asyncio, os
from typing import Annotated
from pydantic import BaseModel, PlainSerializer, SecretStr
from chronosd import RetryIn, current_task, handler

class Invoice(BaseModel):
    number: int

@handler("echo")
async def echo(to: str = "", body: str = ""):
    return to or None

@handler("flaky", retry={"base": "1ms"})
def flaky():
    if current_task().attempt < 3:
        raise ConnectionError("refused")
    return Invoice(number=7)

@handler("unstorable")
def unstorable():
    return {"token": SecretStr("hunter2"), "file": object(), "nan": float("nan")}

@handler("masked")
def masked() -> Annotated[str, PlainSerializer(len)]:
    return "hunter2"

@handler("fail")
async def fail():
    raise OSError("no answer from redis://app:hunter2@db")

@handler("later")
async def later():
    raise RetryIn("1h", "busy")

@handler("kill")
async def kill():
    os.kill(os.getpid(), 9)

@handler("wait")
async def wait(file: str, fails: bool = False):
    open(f"{file}.started", "w").close()
    while not os.path.exists(file):
        await asyncio.sleep(0.01)
    assert not fails
"""


@pytest.fixture
def start(daemon):
    def make(history=None, **keys):
        keys = {"handlers": ["handlers"], "history": {"keep": "1d"} if history is None else history, **keys}
        url = {"redis_url": keys.pop("redis_url")} if "redis_url" in keys else {}
        return daemon(handlers=HANDLERS, config=keys, **url).start()

    return make


def records(inspector, count):
    """By id, once there are so many."""
    wait_until(lambda: len(inspector.ended_tasks().tasks) >= count, what=f"{count} records")
    found = inspector.ended_tasks().tasks
    assert len(found) == count
    return {task.id: task for task in found}


def is_idle(inspector):
    stats = inspector.queue_stats("default")
    return not (stats.pending or stats.active or stats.retry)


def test_each_way_to_end_leaves_one_record(start, client, inspector, redis_url, namespace):
    client.enqueue("echo", {}, task_id="stale", expires="1ms")
    one = start()
    began = inspector.server_time()
    client.enqueue("echo", {"body": "x" * 900_000, "to": "R&D"}, task_id="huge", key="acme")
    client.enqueue("flaky", {}, task_id="flaky")
    client.enqueue("flaky", {}, task_id="kept", retention="1h")
    client.enqueue("unstorable", {}, task_id="unstorable")
    client.enqueue("fail", {}, max_retry=0, task_id="dead")
    client.enqueue("fail", {}, max_retry=0, task_id="discarded", discard=True)
    client.enqueue("later", {}, task_id="late", expires="30m")
    client.enqueue("wait", {"file": "never"}, task_id="cancelled")
    wait_until((one.directory / "never.started").exists)
    inspector.cancel("cancelled")
    found = records(inspector, 9)
    error = "OSError: no answer from redis://app:***@db"
    assert {name: (task.outcome, task.attempt, task.result, task.error) for name, task in found.items()} == {
        "stale": ("expired", 1, "", ""),
        "huge": ("succeeded", 1, '"R&D"', ""),
        "flaky": ("succeeded", 3, "<Invoice>", ""),
        "kept": ("succeeded", 3, '{"number":7}', ""),
        "unstorable": ("succeeded", 1, '{"token":<SecretStr>,"file":<object>,"nan":nan}', ""),
        "dead": ("archived", 1, "", error),
        "discarded": ("discarded", 1, "", error),
        "late": ("archived", 1, "", "busy"),
        "cancelled": ("cancelled", 1, "", "cancelled"),
    }
    huge = found["huge"]
    assert (huge.queue, huge.kind, huge.key) == ("default", "echo", "acme")
    assert huge.args.endswith('"to":"R&D"}')
    assert huge.worker.startswith(one.name)
    assert huge.took_s >= 0
    assert found["stale"].took_s is None
    assert began - LONG_S < huge.ended_at < inspector.server_time() + LONG_S

    wait_until(lambda: is_idle(inspector))
    dead = inspector.list_tasks("default", "archived").tasks
    assert {task.id for task in dead} == {"stale", "dead", "late", "cancelled"}
    text = page(redis_url, namespace, "/tasks/default/kept")
    assert text.index("<h2>Result") < text.index("ConnectionError")


def test_a_killed_worker_takes_no_record_with_it(start, client, inspector):
    """The worker dies before it can acknowledge the successes that it has fetched with the culprit."""
    for number in range(40):
        client.enqueue("echo", {"to": f"customer-{number}"})
    client.enqueue("kill", {}, task_id="culprit", max_retry=0, discard=True)
    start(workers=1)
    found = records(inspector, 41)
    assert found.pop("culprit").outcome == "discarded"
    assert {task.outcome for task in found.values()} == {"succeeded"}


def test_an_end_that_redis_decides_leaves_a_record(start, client, inspector, redis, ns):
    redis.set(ns.queue("spoilt").stream, "text")
    one = start()
    client.enqueue_chain(Chain().then("echo", {}).then("echo", {}, queue="spoilt"))
    redis.srem(ns.queues, "spoilt")
    client.enqueue("wait", {"file": "go", "fails": True}, task_id="marked")
    wait_until((one.directory / "go.started").exists)
    marked = ns.queue("default").task("marked")
    redis.hset(marked, Field.CANCEL, redis.hget(marked, "sid"))  # without the order to its worker
    (one.directory / "go").touch()
    wait_until(lambda: len(inspector.ended_tasks().tasks) == 3)
    assert {(task.kind, task.outcome, task.error[:29]) for task in inspector.ended_tasks().tasks} == {
        ("echo", "succeeded", ""),
        ("echo", "archived", "cannot enqueue the next tasks"),
        ("wait", "cancelled", "cancelled"),
    }


def test_records_are_erased_as_the_manual_says(start, client, inspector, redis, ns):
    one = start()
    client.enqueue("echo", {"to": "acme"})
    records(inspector, 1)
    one.write_config({"handlers": ["handlers"], "history": {"values": False}})
    assert one.run_command("reload", "--wait").returncode == 0
    assert one.run_command("task", "erase-history", "--all-queues", "--yes").returncode == 0
    client.enqueue("echo", {"to": "acme"})
    client.enqueue("fail", {}, max_retry=0)
    assert {(task.args, task.result, task.error) for task in records(inspector, 2).values()} == {("", "", "")}
    assert "acme" not in str(redis.xrange(ns.queue("default").ended))


def test_without_the_key_no_command_names_the_history(daemon, client, inspector, redis_url, ns):
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        daemon(handlers=HANDLERS, config={"handlers": ["handlers"]}).start()
        client.enqueue("echo", {"to": "acme"})
        client.enqueue("fail", {}, max_retry=0)
        wait_until(lambda: is_idle(inspector))
    words = {word for command in seen.commands for word in command}
    assert "XACK" in words
    assert ns.queue("default").ended not in words


@pytest.mark.parametrize("fault", ["full", "key forbidden", "command forbidden", "wrong type"])
def test_a_server_that_refuses_records_changes_no_outcome(start, fresh_server, namespace, ns, fault):
    url, queue = fresh_server.url, ns.queue("default")
    with (
        connect(url) as redis,
        Client(url, namespace=namespace, timeout=LONG_S) as client,
        Inspector(url, namespace=namespace, timeout=LONG_S) as inspector,
    ):
        one = start(redis_url=url)
        client.enqueue("echo", {}, task_id="first")  # loads the scripts
        records(inspector, 1)
        for _ in range(3):
            client.enqueue("wait", {"file": "go"})
        wait_until(lambda: inspector.queue_stats("default").active == 3)
        others = f"~{namespace}:[^{{]* ~{namespace}:{{default}}:[^e]*"
        break_it, repair = {
            "full": ("CONFIG SET maxmemory 1", "CONFIG SET maxmemory 0"),
            "key forbidden": (f"ACL SETUSER default resetkeys {others}", "ACL SETUSER default allkeys"),
            "command forbidden": ("ACL SETUSER default -pexpire -xrevrange", "ACL SETUSER default +@all"),
            "wrong type": (f"SET {queue.ended} text", f"DEL {queue.ended}"),
        }[fault]
        redis.execute_command(*break_it.split())
        (one.directory / "go").touch()
        wait_until(lambda: not redis.xlen(queue.stream))
        wait_until(lambda: one.log_records("history not stored"))
        assert fault == "full" or not one.log_records("redis failed")

        redis.execute_command(*repair.split())
        client.enqueue("echo", {}, task_id="last")
        wait_until(lambda: inspector.ended_tasks(task_id="last").tasks and is_idle(inspector))
        assert not inspector.ended_tasks(kind="wait").tasks
        assert not inspector.queue_stats("default").archived
        assert len(one.log_records("history not stored")) == 1


def test_records_outlast_an_outage_and_a_stop(start, proxy, client, inspector):
    one = start(redis_url=proxy.url)
    client.enqueue("wait", {"file": "go"}, task_id="a")
    wait_until((one.directory / "go.started").exists)
    proxy.mode = "refuse"
    (one.directory / "go").touch()
    wait_until(lambda: one.log_records("task succeeded") and one.log_records("redis failed"))
    proxy.mode = "pass"
    assert one.stop() == 0
    assert [task.id for task in inspector.ended_tasks().tasks] == ["a"]


@handler("history:double")
def double(number: int) -> int:
    return 2 * number


def test_an_in_process_worker_on_a_cluster_keeps_records_on_each_node(cluster, namespace):
    queues = [cluster.queue_on(node) for node in cluster.primaries]
    with (
        Worker([double], redis=cluster.url, namespace=namespace, queues=queues, history={"keep": "1h"}),
        Client(cluster.url, namespace=namespace, timeout=LONG_S) as client,
        Inspector(cluster.url, namespace=namespace, timeout=LONG_S) as inspector,
    ):
        for number, queue in enumerate(queues):
            client.enqueue("history:double", {"number": number}, queue=queue)
        found = records(inspector, len(queues)).values()
        assert {task.queue: task.result for task in found} == {q: str(2 * n) for n, q in enumerate(queues)}
        assert set(inspector.erase_ended_tasks()) == set(queues)
        assert not inspector.ended_tasks().tasks


def test_a_record_never_has_a_result_without_its_serializer(start, client, inspector):
    start()
    discarded, kept = client.enqueue("masked"), client.enqueue("masked", retention="1h")
    found = records(inspector, 2)
    assert (found[discarded.id].result, found[kept.id].result) == ("<str>", "7")
