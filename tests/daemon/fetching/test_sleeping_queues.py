"""Every kind of work reaches a queue that sleeps, also after faults of the server."""

import time
from collections.abc import Iterable
from urllib.parse import unquote, urlsplit

import pytest

from chronosd import Chain, Client, Worker, handler, log
from chronosd.broker.commands import BATCH, script
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.supervisor.core import Core
from chronosd.supervisor.maintenance.maintenance import Maintenance
from chronosd.supervisor.maintenance.sleep import Sleep
from tests.support.daemons.daemon import Daemon
from tests.support.queues.bench import Bench
from tests.support.queues.go import Go
from tests.support.servers.monitor import Monitor
from tests.support.servers.notification_filter import NotificationFilter
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until


@handler("ring")
async def ring() -> str:
    return "rung"


def wait_asleep(daemon: Daemon, names: Iterable[str] = ("default",)) -> None:
    wait_until(lambda: set(daemon.ask("status")["tracking"]["asleep"]).issuperset(names))


def wait_ended(daemon: Daemon, task_id: str) -> None:
    """Gives up before the sweep could hide a missing notification, unless the machine is busy."""
    wait_until(lambda: daemon.ledger.ends()[task_id], what=f"the end of {task_id}")


def run_delayed(daemon: Daemon, client: Client, task_id: str, queue: str = "default") -> None:
    wait_asleep(daemon, [queue])
    client.enqueue("count", {}, task_id=task_id, queue=queue, delay=0.05)
    wait_ended(daemon, task_id)


def test_sleeping_queues_are_not_polled(daemon, fresh_server, namespace):
    queues = {"plain": 1, "limited": {"max_in_flight": 1}, "timed": 1}
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("count", {}, queue="timed", delay="1h")
        client.schedule("yearly", "count", {}, every="8760h", queue="timed")
    running = daemon(redis_url=fresh_server.url, queues=queues).start()
    wait_asleep(running, queues)

    def is_quiet() -> bool:
        """Whether a whole round of the queue setup passes without a script that polls a queue."""
        with Monitor(unquote(urlsplit(fresh_server.url).path)) as seen:
            wait_until(lambda: [words[0] for words in seen.so_far()].count("SADD") >= 2)
        return not any(words[0] == "EVALSHA" and words[1] in polls for words in seen.commands)

    names = ("forward", "fetch", "count_startable", "count_trimmable", "create_group", "list_cancelled")
    polls = {script(name).sha for name in (*names, "read_stored")}
    wait_until(is_quiet)


def test_work_of_every_kind_wakes_a_queue(daemon, client, runner, redis, ns):
    queues = {"q": 1, "limited": {"rate_limit": "100/s"}, "keyed": {"per_key": {"max_in_flight": 1}}}
    queues |= {"later": 1, "stored": 1, "retained": 1}
    running = daemon(queues=queues, janitor={"interval": "1h"}).start()
    wait_asleep(running, queues)
    Go(Bench(redis, runner, ns.prefix)).schedule("go", time.time(), kind="count", payload=b"{}")
    for queue in ("limited", "keyed"):
        client.enqueue("count", {}, task_id=queue, queue=queue, key="k", delay=0.05)
    client.enqueue("count", {}, task_id="later", queue="later", delay=3)
    client.schedule("soon", "count", {}, every="3s", queue="stored")
    completed = ns.queue("retained").completed
    redis.zadd(completed, dict.fromkeys(map(str, range(BATCH)), time.time() + 3))
    for task_id in ("go", "limited", "keyed", "later"):
        wait_ended(running, task_id)
    wait_until(lambda: len(running.ledger.ends()) > 4 and not redis.exists(completed))
    assert not running.maintenance_errors()


def test_a_task_behind_long_tasks_wakes_its_queue_and_gets_the_next_free_slot(daemon, client):
    running = daemon(workers=1, concurrency=1, queues=["default", "urgent"]).start()
    wait_asleep(running, ["default", "urgent"])
    client.enqueue("count", {"sleep": 600}, task_id="long")
    wait_until(lambda: running.ledger.starts()["long"])
    client.enqueue("count", {}, task_id="next", queue="urgent")
    wait_until(lambda: not running.ask("status")["tracking"]["asleep"])
    assert "next" not in running.ledger.starts()
    client.cancel("long", "default")
    wait_ended(running, "next")


def test_a_pool_serves_its_sleeping_queue_whether_another_pool_is_idle_or_full(daemon, client):
    pools = {"slow": {"queues": ["slow"], "workers": 1, "concurrency": 1}}
    running = daemon(queues=["default", "slow"], pools=pools).start()
    for task_id, queue, sleep_s in [("a", "default", 0), ("b", "slow", 0), ("long", "slow", 600)]:
        wait_asleep(running, ["default", "slow"])
        client.enqueue("count", {"sleep": sleep_s}, task_id=task_id, queue=queue)
        wait_until(lambda task_id=task_id: running.ledger.starts()[task_id])
    wait_until(lambda: running.ask("status")["tracking"]["asleep"] == ["default"])
    client.enqueue("count", {}, task_id="c")
    wait_ended(running, "c")
    assert running.ledger.starts() == dict.fromkeys(["a", "b", "long", "c"], 1)
    client.cancel("long", "slow")


def test_pauses_cancellations_and_reloads_apply_to_sleeping_queues(daemon, client, inspector):
    running = daemon().start()
    wait_asleep(running)
    inspector.pause("default")
    wait_until(lambda: running.ask("status")["paused"])
    inspector.resume("default")
    client.enqueue("count", {"sleep": 600}, task_id="long")
    wait_until(lambda: running.ledger.starts()["long"])
    client.cancel("long", "default")
    wait_until(lambda: running.log_records("task cancelled"))
    wait_asleep(running)
    running.write_config({"queues": {"default": 1, "new": 1}})
    assert running.run_command("reload", "--wait").returncode == 0
    run_delayed(running, client, "reloaded", "new")


def test_an_idle_worker_learns_of_a_key_that_is_paused_while_its_queue_sleeps(daemon, client, redis):
    others = {one["id"] for one in redis.client_list()}
    running = daemon().start()
    wait_asleep(running)

    def is_watching() -> bool:
        """A worker that knows of limits waits with a read that claims nothing."""
        return any(one["cmd"] == "xread" and one["id"] not in others for one in redis.client_list())

    assert not is_watching()
    client.pause_key("default", "k")
    wait_until(is_watching)
    wait_asleep(running)
    client.enqueue("count", {}, task_id="held", key="k")
    client.enqueue("count", {}, task_id="free", key="other")
    wait_ended(running, "free")
    assert "held" not in running.ledger.starts()
    client.resume_key("default", "k")
    wait_ended(running, "held")


def test_the_queue_of_an_in_process_worker_sleeps_and_wakes(client, redis_url, namespace, monkeypatch):
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process
    sleeps: list[Sleep] = []
    attach = Sleep.attach
    monkeypatch.setattr(Sleep, "attach", lambda self, *args: (sleeps.append(self), attach(self, *args)))
    with Worker([ring], redis=redis_url, namespace=namespace):
        wait_until(lambda: sleeps[0].sleeps("default"))
        assert client.result(client.enqueue("ring", {}, delay=0.05, retention="1h"), timeout=LONG_S) == "rung"


def test_queues_sleep_and_wake_after_a_flush_and_a_restart(daemon, fresh_server, namespace):
    running = daemon(redis_url=fresh_server.url).start()
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        wait_asleep(running)
        with connect(fresh_server.url) as admin:
            admin.flushall()
        run_delayed(running, client, "flushed")
        wait_asleep(running)
        fresh_server.kill()
        fresh_server.start()
        wait_until(lambda: _is_tracked(fresh_server.url))
        run_delayed(running, client, "restarted")


def _is_tracked(url: str) -> bool:
    with connect(url) as admin:
        return any("t" in one["flags"] for one in admin.client_list())


def test_queues_sleep_and_wake_after_a_failover_by_sentinels(daemon, tmp_path, namespace):
    with (
        Sentinels(tmp_path) as sentinels,
        Client(sentinels.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        running = daemon(redis_url=sentinels.url).start()
        wait_asleep(running)
        old = sentinels.primary
        (new,) = sentinels.servers.keys() - {old}
        sentinels.fail_over()
        wait_until(lambda: sentinels.agree_on(new) and _is_tracked(sentinels.servers[new].url))
        run_delayed(running, client, "after")


@pytest.mark.slow
def test_many_queues_of_a_cluster_sleep_and_wake_across_a_failover(daemon, fresh_cluster, namespace):
    """With more than 32 queues a worker reads only the queues that are awake."""
    first, second = (fresh_cluster.queue_on(node) for node in fresh_cluster.primaries[:2])
    queues = dict.fromkeys([first, second, *(f"other{i}" for i in range(40))], 1)
    running = daemon(redis_url=fresh_cluster.url, queues=queues).start()
    with Client(fresh_cluster.url, namespace=namespace, timeout=LONG_S) as client:
        wait_asleep(running, queues)
        client.enqueue("count", {"until": "go"}, queue=first)  # keeps it awake
        wait_until(
            lambda: any(one["cmd"] == "xreadgroup" for one in fresh_cluster.primaries[0].redis.client_list())
        )
        (running.directory / "go").touch()
        wait_asleep(running, queues)
        chain = client.enqueue_chain(Chain().then("count", {}, queue=first).then("count", {}, queue=second))
        wait_ended(running, f"{chain.id}:1")
        wait_asleep(running, queues)
        replica = fresh_cluster.nodes[3]
        wait_until(lambda: replica.redis.info("replication").get("master_link_status") == "up")
        replica.redis.execute_command("CLUSTER", "FAILOVER")
        wait_until(lambda: _is_tracked(replica.server.url))
        run_delayed(running, client, "after", first)


def test_queues_that_stay_awake_do_not_starve_the_others_on_a_cluster(daemon, fresh_cluster, namespace):
    """A poll asks no more queues than the worker has free slots, and a queue whose work is due within
    `forward_interval` stays awake."""
    *earlier, last = queues = [f"q{i}" for i in range(40)]
    with Client(fresh_cluster.url, namespace=namespace, timeout=LONG_S) as client:
        for name in earlier:
            client.enqueue("count", {}, queue=name, delay="30m")
        keys = {"workers": 1, "concurrency": 1, "forward_interval": "1h"}
        running = daemon(redis_url=fresh_cluster.url, queues=dict.fromkeys(queues, 1), config=keys).start()
        wait_asleep(running, [last])
        client.enqueue("count", {}, task_id="last", queue=last)
        wait_ended(running, "last")


@pytest.mark.parametrize("obstacle", ["acl", "proxy"])
def test_without_notifications_the_daemon_polls_and_says_why(daemon, fresh_server, namespace, obstacle):
    with NotificationFilter(fresh_server.url, is_dropping=obstacle == "proxy") as proxy:
        with connect(fresh_server.url) as admin:
            rights = ["-client", "+client|id", "+client|setname", "+client|unblock"] * (obstacle == "acl")
            admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", *rights)
        running = daemon(redis_url=proxy.url.replace("//", "//app:secret@")).start()
        wait_until(lambda: running.ask("status")["tracking"]["refused"])
        with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
            client.enqueue("count", {}, task_id="polled", delay=0.05)
        wait_ended(running, "polled")
        assert running.ask("status")["tracking"]["asleep"] == []
        assert len(running.log_records("idle queues are polled, because the server reports no writes")) == 1
        doctor = running.run_command("doctor")
        assert doctor.returncode == 0
        assert doctor.stdout.count("polls idle queues") == 1
        assert ("+client|tracking" in doctor.stdout) == (obstacle == "acl")
        running.stop()


def test_connecting_for_notifications_is_the_only_blocking_call_of_its_turn(
    redis_url, namespace, monkeypatch
):
    """Two in a row would keep signals and systemd's watchdog waiting for twice the limit of a call."""
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process
    calls: list[str] = []

    def record(owner: type, name: str, delay_s: float = 0.0) -> None:
        method = getattr(owner, name)

        def recorded(*args):
            calls.append(name)
            time.sleep(delay_s)
            return method(*args)

        monkeypatch.setattr(owner, name, recorded)

    record(Core, "wait")
    record(Maintenance, "advance")
    record(SyncRunner, "open_connection", delay_s=1.0)  # maintenance is due afterwards
    with Worker([ring], redis=redis_url, namespace=namespace):
        wait_until(lambda: "open_connection" in calls[:-1])
    assert calls[calls.index("open_connection") + 1] == "wait"
