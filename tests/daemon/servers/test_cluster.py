"""A daemon on a real Redis Cluster, with a queue on each primary."""

import os
import signal
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from chronosd import Client, DuplicateTask, Inspector, State, TaskFailed
from chronosd.broker.keys import Namespace
from chronosd.worker.state.connections import CYCLE_TIMEOUT_S
from tests.support.daemons.daemon import Daemon
from tests.support.processes import paused
from tests.support.queues.five_steps import HANDLERS, KINDS, PARTS, five_steps
from tests.support.queues.limits import most_at_once
from tests.support.servers.cluster import Cluster
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def client_url(cluster: Cluster) -> str:
    return cluster.url


@pytest.fixture
def queues(cluster: Cluster) -> list[str]:
    return [cluster.queue_on(node) for node in cluster.primaries]


@pytest.fixture
def host(daemon: Callable[..., Daemon], cluster: Cluster, queues: list[str]) -> Daemon:
    """Two workers that serve a queue on each primary."""
    retry = {"base": "100ms", "cap": "1s"}
    return daemon(redis_url=cluster.url, queues=dict.fromkeys(queues, 1), workers=2, retry=retry)


def test_tasks_live_their_whole_lives(
    host: Daemon, client: Client, inspector: Inspector, queues: list[str]
) -> None:
    host.start()
    for queue in queues:
        done = client.enqueue("count", {}, queue=queue, retention="1h")
        later = client.enqueue("count", {}, queue=queue, delay="200ms", retention="1h")
        retried = client.enqueue("count", {"fail": 1}, queue=queue, retention="1h")
        wrong = client.enqueue("wrong", {}, queue=queue)
        for info in (done, later, retried):
            assert client.result(info) is None
        with pytest.raises(TaskFailed, match="permanently wrong"):
            client.result(wrong)
        assert host.ledger.starts()[retried.id] == 2
        assert inspector.run_task(wrong.id, queue)
        wait_until(lambda: host.ledger.starts()[wrong.id] == 2, what="the run of the dead letter")  # noqa: B023
        crashed = client.enqueue("die", {"times": 1}, queue=queue)
        wait_until(lambda: host.ledger.starts()[crashed.id] == 2, what="its run after the crash")  # noqa: B023
    held = client.enqueue("count", {"sleep": 30}, queue=queues[0], unique="1h")
    wait_until(lambda: host.ledger.starts()[held.id], what="its start")
    with pytest.raises(DuplicateTask):
        client.enqueue("count", {"sleep": 30}, queue=queues[0], unique="1h")
    client.cancel(held.id)
    wait_until(lambda: inspector.show_task(queues[0], held.id).state is State.ARCHIVED, what="its end")
    examination = inspector.examine(deep=True)
    assert [finding for finding in examination.findings if finding.is_error] == []
    assert examination.queues == tuple(sorted(queues))
    assert host.stop() == 0
    assert host.maintenance_errors() == []


def test_limits_and_pauses_hold(
    daemon: Callable[..., Daemon], cluster: Cluster, client: Client, inspector: Inspector, queues: list[str]
) -> None:
    limited, other, halted = queues
    settings = {limited: {"max_in_flight": 2}, other: 1, halted: 1}
    inspector.pause(halted)
    host = daemon(redis_url=cluster.url, queues=settings, workers=2).start()
    waiting = client.enqueue("count", {}, queue=halted)
    client.enqueue_many([("count", {"sleep": 0.05}, {"queue": limited})] * 20)
    wait_until(lambda: host.ledger.ends().total() == 20, what="the end of all")
    assert most_at_once([host.ledger]) == 2
    assert not host.ledger.starts()[waiting.id]
    inspector.resume(halted)
    wait_until(lambda: host.ledger.ends()[waiting.id], what="the paused task")


def test_a_slot_that_moves_under_load_loses_no_task(
    host: Daemon,
    cluster: Cluster,
    client: Client,
    inspector: Inspector,
    namespace: str,
    queues: list[str],
) -> None:
    """Scripts that saw half of a queue's keys took its tasks for deleted: most of them were lost."""
    source, target, _ = cluster.primaries
    for key in Namespace(namespace).queue(queues[0]).sets:  # the server refuses scripts that lack a key
        source.redis.zadd(key, {"other": time.time() + 3600})
    host.start()
    ids: list[str] = []
    is_over = threading.Event()

    def produce() -> None:
        while not is_over.is_set():
            ids.extend(client.enqueue("count", {}, queue=queue).id for queue in queues)

    producer = threading.Thread(target=produce)
    producer.start()
    try:
        wait_until(lambda: host.ledger.ends().total() > 50, what="some work")
        cluster.move_slot(queues[0], target, after_each_key=lambda: time.sleep(0.01))
        moved = len(ids)
        wait_until(lambda: len(ids) > moved + 50, what="more tasks")
        cluster.move_slot(queues[0], source)
    finally:
        is_over.set()
        producer.join()
    wait_until(lambda: host.ledger.ends().keys() >= set(ids), what="the end of every task")
    wait_until(
        lambda: not any(one.active for one in inspector.stats_of(queues)), what="their acknowledgement"
    )
    assert set(host.ledger.starts().values()) == {1}


def test_a_silent_node_stalls_no_queue_of_the_others(
    host: Daemon, cluster: Cluster, client: Client, queues: list[str]
) -> None:
    silent, *others = queues
    host.start()
    for queue in queues:
        client.result(client.enqueue("count", {}, queue=queue, retention="1h"))
    node = cluster.primaries[0]
    assert node.server.pid is not None
    kept = client.enqueue("count", {"sleep": 0.5}, queue=silent, retention="1h")
    wait_until(lambda: host.ledger.starts()[kept.id], what="its start")
    with paused(node.server.pid):
        begun = time.monotonic()
        for queue in others * 5:
            info = client.enqueue("count", {}, queue=queue)
            wait_until(lambda: host.ledger.ends()[info.id], what="its end")  # noqa: B023
        assert time.monotonic() - begun < 5 * CYCLE_TIMEOUT_S, "the ten tasks have waited for the node"
    assert client.result(kept) is None
    assert client.result(client.enqueue("count", {}, queue=silent, retention="1h")) is None
    assert host.ledger.starts()[kept.id] == 1


def test_a_killed_daemons_tasks_run_again(
    daemon: Callable[..., Daemon], cluster: Cluster, client: Client, queues: list[str]
) -> None:
    settings = {"redis_url": cluster.url, "queues": dict.fromkeys(queues, 1)}
    host = daemon(**settings).start()
    ids = [client.enqueue("count", {"until": "go"}, queue=queue).id for queue in queues]
    wait_until(lambda: host.ledger.starts().total() == 3, what="their start")
    os.kill(host.worker_pids()[0], signal.SIGKILL)
    (host.directory / "go").touch()
    wait_until(lambda: host.ledger.ends().keys() == set(ids), what="their end")
    assert set(host.ledger.starts().values()) == {2}


def test_chains_and_groups_go_over_all_nodes_though_workers_are_killed(
    daemon: Callable[..., Daemon], cluster: Cluster, client: Client, inspector: Inspector, queues: list[str]
) -> None:
    settings = {"queues": dict.fromkeys(queues, 1), "handlers": KINDS, "workers": 2, "max_crashes": 20}
    host = daemon(redis_url=cluster.url, handlers=HANDLERS, config=settings).start()
    ids = [client.enqueue_chain(five_steps(n, (queues[n % 3], *queues[:2]))).id for n in range(20)]
    killed: list[int] = []
    for kill in range(3):
        wait_until(lambda: host.ledger.ends().total() > 30 * (kill + 1), what="work")  # noqa: B023
        killed.append(host.wait_workers(2, without=killed)[0])
        os.kill(killed[-1], signal.SIGKILL)
    expected = {f"{chain}:{part}" for chain in ids for part in PARTS}
    wait_until(lambda: host.ledger.ends().keys() == expected, what="the end of every chain")
    values = {entry.id: int(entry.note) for entry in host.ledger.entries("value")}
    assert values == {f"{chain}:4": 100 * number + 3 for number, chain in enumerate(ids)}
    assert not any(one.archived for one in inspector.stats_of(queues))
    errors = {finding.code for finding in inspector.examine(deep=True).findings if finding.is_error}
    assert errors <= {"workers-missing"}  # the last replacement may still be starting


def test_dead_letters_are_followed_by_a_task_on_another_node(
    daemon: Callable[..., Daemon], cluster: Cluster, client: Client, queues: list[str]
) -> None:
    then = {"kind": "count", "queue": queues[1]}
    host = daemon(redis_url=cluster.url, queues=dict.fromkeys(queues, 1), on_dead_letter=then).start()
    dead = client.enqueue("wrong", {}, queue=queues[0])
    wait_until(lambda: host.ledger.starts().keys() - {dead.id}, what="the task that follows")


TICK = """
    from tests.support.apps.ledger import Ledger

    ledger = Ledger.of_environment()

    async def tick(task):
        with ledger.run(task.queue + task.id.rpartition(":")[2]):  # the id has blanks, and ends in the second
            pass
"""


def test_schedules_fire_once_with_a_queue_on_each_node(
    daemon: Callable[..., Daemon], cluster: Cluster, inspector: Inspector, queues: list[str]
) -> None:
    """No daemon fired any: a script had to write a schedule's mark and its task, which were on two nodes."""
    config = {
        "queues": dict.fromkeys(queues, 1),
        "schedules": {name: {"kind": "tick", "every": "1s", "queue": name} for name in queues},
        "handlers": {"tick": "handlers:tick"},
    }
    hosts = [daemon(redis_url=cluster.url, handlers=TICK, config=config).start() for _ in range(2)]

    def fired() -> list[str]:
        return [id_ for host in hosts for id_ in host.ledger.starts().elements()]

    wait_until(lambda: len(fired()) >= 9, what="three triggers of each")
    so_far = fired()
    assert len(set(so_far)) == len(so_far)
    listed = inspector.schedules()
    assert [one.name for one in listed] == sorted(queues)
    assert all(one.last_fired and one.leader for one in listed)
    assert [host.stop() for host in hosts] == [0, 0]
    assert not any(one.leader for one in inspector.schedules())
    assert not any(host.maintenance_errors() for host in hosts)


def test_the_queues_of_a_killed_primary_go_on_at_its_replica(
    daemon: Callable[..., Daemon], fresh_cluster: Cluster, namespace: str
) -> None:
    killed, other, _ = fresh_cluster.primaries
    queues = [fresh_cluster.queue_on(killed), fresh_cluster.queue_on(other)]
    host = daemon(redis_url=fresh_cluster.url, queues=dict.fromkeys(queues, 1), workers=2).start()
    with Client(fresh_cluster.url, namespace=namespace, timeout=LONG_S) as client:
        ids = [client.enqueue("count", {}, queue=queues[0], delay="1s").id for _ in range(20)]
        ids.append(client.enqueue("count", {"sleep": 1}, queue=queues[0]).id)
        wait_until(lambda: host.ledger.starts()[ids[-1]], what="a start")
        killed.redis.set(
            f"{namespace}:{{{queues[0]}}}:mark", 1
        )  # WAIT counts replicas that have one's own writes
        wait_until(lambda: killed.redis.wait(1, 1000) == 1, what="the replica to have all of it")
        killed.server.kill()
        ids += [client.enqueue("count", {}, queue=queue).id for queue in queues]
    wait_until(lambda: host.ledger.ends().keys() == set(ids), what="the end of every task")
    assert host.stop() == 0


def test_what_a_lost_reply_of_one_node_delivered_is_found(
    daemon: Callable[..., Daemon], tmp_path: Path, namespace: str
) -> None:
    """It would stay with the worker until the supervisor hands it back, many seconds later."""
    proxies: list[Proxy] = []

    def before(url: str) -> int:
        proxies.append(stack.enter_context(Proxy(url)))
        return proxies[-1].port

    with ExitStack() as stack, Cluster(tmp_path, before=before) as cluster:
        queues = [cluster.queue_on(node) for node in cluster.primaries]
        url = f"redis+cluster://127.0.0.1:{proxies[1].port}"
        host = daemon(redis_url=url, queues=dict.fromkeys(queues, 1), concurrency=2).start()
        with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
            work = [("count", {"sleep": 0.01}, {"queue": queue}) for queue in queues] * 20
            ids: set[str] = set()
            for lost in range(1, 6):
                ended = host.ledger.ends().total()
                ids |= {info.id for info in client.enqueue_many(work)}
                wait_until(lambda: host.ledger.ends().total() > ended, what="some work")  # noqa: B023
                proxies[0].lose_reply(lambda: True)
                wait_until(lambda: proxies[0].lost == lost, what="the loss of a reply")  # noqa: B023
        wait_until(lambda: host.ledger.ends().keys() == ids, what="the end of every task")
        assert host.stop() == 0
        assert host.log_records("tasks requeued that a worker would not start") == []
