"""Keys, priorities and their limits with real daemons, measured by the handlers."""

import signal
from collections import Counter

from chronosd import Client
from chronosd.broker.keys import Namespace
from tests.support.waiting import LONG_S, wait_until

FAST_RETRY = {"base": "10ms", "cap": "20ms"}


def most_at_once(ledger, ids):
    running = most = 0
    for entry in sorted(ledger.entries(), key=lambda entry: entry.at_ns):
        if entry.id in ids:
            running += 1 if entry.what == "start" else -1
            most = max(most, running)
    return most


def enqueue(client, count, kind="count", args=None, **options):
    return [info.id for info in client.enqueue_many([(kind, args or {}, options)] * count)]


def test_limits_and_order_hold_in_a_backlog_and_leave_no_index(daemon, client, redis, namespace):
    queues = {
        "default": {"per_key": {"max_in_flight": 2}},
        "ledger": {"per_key": {"ordered": True}, "max_in_flight": 2},
        "media": {"per_kind": {"sync": {"max_in_flight": 3}}},
        "plain": 1,
    }
    limited = [enqueue(client, 12, args={"until": "go"}, key=key) for key in "ab"]
    rendered = enqueue(client, 12, "sync", {"until": "go"}, queue="media")
    ordered = [
        [client.enqueue("count", {"fail": i % 3}, queue="ledger", key=key).id for i in range(9)]
        for key in "abc"
    ]
    others = [*enqueue(client, 5, queue="media"), *enqueue(client, 5, queue="plain", key="a", priority=3)]
    one = daemon(workers=2, queues=queues, retry=FAST_RETRY).start()

    def is_saturated():
        starts, ends = one.ledger.starts(), one.ledger.ends()
        counts = [len(starts.keys() & ids) for ids in (*limited, rendered)]
        return counts == [2, 2, 3] and ends.keys() >= set(others)

    wait_until(is_saturated, what="keys at their limits hold up nothing else")
    (one.directory / "go").touch()
    everything = [task_id for ids in (*limited, rendered, *ordered, others) for task_id in ids]
    wait_until(lambda: one.ledger.ends() == Counter(everything), what="each task ends once")

    assert [most_at_once(one.ledger, ids) for ids in (*limited, rendered)] == [2, 2, 3]
    for ids in ordered:
        attempts = [entry.id for entry in one.ledger.entries("start") if entry.id in ids]
        assert attempts == [task_id for i, task_id in enumerate(ids) for _ in range(1 + i % 3)]
    keys = [Namespace(namespace).queue(name) for name in queues]
    left = [keys[-1].flow, *(key for q in keys for key in (q.waiting, q.keys, q.slots, q.throttled))]
    wait_until(lambda: not redis.exists(*left), what="no index is left")
    assert not one.log_records("index was incomplete, rebuilt from the stream")
    assert one.stop() == 0


def test_a_paused_backlog_starts_by_priority_and_a_reload_sets_and_removes_limits(
    daemon, client, redis, namespace
):
    keys = Namespace(namespace)
    queue = keys.queue("default")
    settings = {"workers": 1, "concurrency": 1}
    low = enqueue(client, 3, priority=-1)
    redis.sadd(keys.paused, "default")
    one = daemon(**settings).start()
    normal, high = enqueue(client, 600, "noop", key="a") + enqueue(client, 1), enqueue(client, 2, priority=9)
    wait_until(lambda: redis.zcard(queue.waiting) == 606, what="the supervisor indexes the paused queue")
    assert not one.ledger.starts()
    redis.srem(keys.paused, "default")
    wait_until(lambda: len(one.ledger.ends()) == 6, what="the backlog")
    assert [entry.id for entry in one.ledger.entries("start")] == [*high, normal[-1], *low]

    one.write_config(settings | {"queues": {"default": {"per_key": {"rate_limit": "1/h"}}}})
    assert one.ask("reload", wait=True)["changes"] == ["queues.default.per_key.rate_limit: none to 1/h"]
    wait_until(lambda: redis.hexists(queue.flow, "limits") and len(one.worker_pids()) == 1, what="the limits")
    first, second = enqueue(client, 2, key="a")
    wait_until(
        lambda: first in one.ledger.ends() and redis.exists(queue.throttled), what="the key's one start"
    )
    assert second not in one.ledger.starts()

    one.write_config(settings)
    assert one.ask("reload", wait=True)["ok"]
    wait_until(lambda: second in one.ledger.ends(), what="the task that was throttled")
    assert one.stop() == 0


def test_order_holds_on_each_node_of_a_cluster_and_a_burst_ends_behind_a_retry(daemon, cluster, namespace):
    queues = {cluster.queue_on(node): {"per_key": {"ordered": True}} for node in cluster.primaries}
    one = daemon(
        redis_url=cluster.url, queues=queues, workers=2, retry={"base": "3650d", "cap": "3650d"}
    ).start()
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        lines = [enqueue(client, 10, queue=queue, key=key) for queue in queues for key in ("a", "{b} c")]
        wait_until(lambda: len(one.ledger.ends()) == 10 * len(lines), what="all tasks")
        assert one.stop() == 0
        failing, blocked = (
            client.enqueue("count", {"fail": fail}, queue=next(iter(queues)), key="a").id for fail in (1, 0)
        )
    for ids in lines:
        assert [entry.id for entry in one.ledger.entries("start") if entry.id in ids] == ids
        assert most_at_once(one.ledger, ids) == 1
    assert one.run_command("run", "--burst").returncode == 0
    assert (one.ledger.starts()[failing], one.ledger.starts()[blocked]) == (1, 0)
    assert not one.maintenance_errors()


ORDERED = {"default": {"per_key": {"ordered": True}}}

FAILS_WHEN_TOLD = """
import os, time
while not os.path.exists("fail"):
    time.sleep(0.01)
raise ImportError("a bad release")
"""


def test_a_daemon_that_cannot_import_its_handlers_leaves_the_stored_limits_alone(
    daemon, client, redis, namespace
):
    keys = Namespace(namespace).queue("default")
    healthy = daemon(queues=ORDERED).start()
    ids = enqueue(client, 8, args={"until": "go"}, key="a")
    wait_until(healthy.ledger.starts, what="the first task")
    stored, daemons = redis.hget(keys.flow, "limits"), Namespace(namespace).daemons
    announced = wait_until(lambda: redis.zcard(daemons), what="the first announcement")
    published = Namespace(namespace).on_dead_letter
    config = {
        "handlers": {"count": "handlers:count"},
        "queues": {"default": {"per_key": {"max_in_flight": 8}}},
        "on_dead_letter": {"kind": "count"},
    }
    broken = daemon(handlers=FAILS_WHEN_TOLD, config=config).start(wait=False)
    wait_until(lambda: redis.zcard(daemons) > announced, what="its announcement")
    later = client.enqueue("count", {}, key="b", delay="500ms").id  # its maintenance runs meanwhile
    wait_until(lambda: later in healthy.ledger.ends(), what="a task of another key")
    (broken.directory / "fail").touch()
    assert broken.wait() == 78
    assert redis.hget(keys.flow, "limits") == stored
    assert not redis.exists(published)

    (healthy.directory / "go").touch()
    wait_until(lambda: len(healthy.ledger.ends()) == 9, what="all tasks")
    assert [entry.id for entry in healthy.ledger.entries("start") if entry.id in ids] == ids
    assert most_at_once(healthy.ledger, ids) == 1


def test_a_draining_daemon_renews_its_limits(daemon, client, redis, namespace):
    """Or a host without limits would delete them, and start the successors of the running task."""
    keys = Namespace(namespace).queue("default")
    one = daemon(queues=ORDERED, shutdown_timeout="5m").start()
    first, _ = enqueue(client, 2, args={"until": "go"}, key="a")
    wait_until(one.ledger.starts, what="the first task")
    one.send(signal.SIGTERM)
    one.wait_notified("STOPPING=1")
    renewed_at = redis.hget(keys.flow, "renewed_at")
    wait_until(lambda: redis.hget(keys.flow, "renewed_at") != renewed_at, what="a renewal")
    (one.directory / "go").touch()
    assert one.wait() == 0
    assert one.ledger.starts() == one.ledger.ends() == {first: 1}
