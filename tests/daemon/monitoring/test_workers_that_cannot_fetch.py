"""A daemon whose supervisor reaches Redis, but whose workers cannot fetch, says so until they can again."""

import json
import re
import resource
import time
from contextlib import ExitStack, contextmanager

import psutil
import pytest

from chronosd import Client, Inspector
from chronosd.broker.keys import Namespace
from tests.support.daemons.reloading import watched
from tests.support.interfaces.scrape import address, get, scrape
from tests.support.interfaces.views import page
from tests.support.servers.cluster import Cluster
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until

LONGER_THAN_AN_ALARM_S = 8.0
NO_PERMISSION = "can't run this command|no permissions|ACL failure"


def worker_connections(redis):
    return [one for one in redis.client_list() if one["name"].startswith("chronosd:")]


def wait_for_blocking_reads(redis, workers):
    """A ready worker may still be logging in. That connection has no name yet, and would escape a fault."""
    wait_until(
        lambda: sum("b" in one["flags"] for one in worker_connections(redis)) == workers,
        what="a blocking read of each worker",
    )


def disconnect_workers(redis):
    for one in worker_connections(redis):
        redis.client_kill_filter(_id=one["id"])


@contextmanager
def wrong_password(one, redis):
    (one.directory / "password").write_text("wrong")
    disconnect_workers(redis)
    yield "WRONGPASS"
    (one.directory / "password").write_text("right")


@contextmanager
def missing_right(one, redis):
    redis.execute_command("ACL SETUSER", "app", "-xreadgroup")
    yield NO_PERMISSION
    redis.execute_command("ACL SETUSER", "app", "+xreadgroup")


@contextmanager
def too_many_clients(one, redis):
    redis.config_set("maxclients", 1)
    disconnect_workers(redis)
    yield "max number of clients|connection"
    redis.config_set("maxclients", 1000)


@contextmanager
def no_descriptors(one, redis):
    workers = [psutil.Process(pid) for pid in one.worker_pids()]
    soft, hard = workers[0].rlimit(resource.RLIMIT_NOFILE)
    for worker in workers:
        worker.rlimit(resource.RLIMIT_NOFILE, (3, hard))
    disconnect_workers(redis)
    yield "oo many open files"
    for worker in workers:
        worker.rlimit(resource.RLIMIT_NOFILE, (soft, hard))


@pytest.mark.parametrize(
    "cause",
    [
        pytest.param(missing_right, marks=pytest.mark.slow(in_gate=True)),
        *(
            pytest.param(one, marks=pytest.mark.slow)
            for one in (wrong_password, too_many_clients, no_descriptors)
        ),
    ],
)
def test_every_view_shows_it_until_the_cause_ends(daemon, fresh_server, namespace, cause):
    with (
        connect(fresh_server.url) as redis,
        Inspector(fresh_server.url, namespace=namespace, timeout=LONG_S) as inspector,
    ):
        redis.execute_command("ACL SETUSER", "app", "on", ">right", "~*", "+@all")
        url = fresh_server.url.replace("://", "://app@")
        one = daemon(
            redis={"url": url, "password_file": "password"}, workers=2, http={"listen": "127.0.0.1:0"}
        )
        (one.directory / "password").write_text("right")
        where = address(one.start())
        wait_until(inspector.daemons)
        wait_for_blocking_reads(redis, workers=2)
        pids = one.worker_pids()

        with cause(one, redis) as reason:
            status = wait_until(lambda: (found := one.ask("status"))["ready"] == 0 and found)
            assert re.search(
                f"0 of 2 workers running; 2 workers cannot fetch: .*({reason})", status["status"]
            )
            assert (status["redis"]["error"], status["pools"]["default"]["ready"]) == ("", 0)
            wait_until(lambda: get(where, "/readyz")[0] == 503)
            assert "cannot fetch" in get(where, "/readyz")[1]
            wait_until(lambda: scrape(where)["chronos_workers", frozenset({("state", "ready")})] == 0)
            findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
            assert (
                "cannot fetch" in {found["code"]: found["problem"] for found in findings}["workers-missing"]
            )
            wait_until(lambda: inspector.daemons()[0].fetch_error, what="the state that other hosts see")
            if cause is not too_many_clients:  # the console would get no connection
                assert "workers cannot fetch" in page(fresh_server.url, namespace, "/")

        with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
            task = client.enqueue("count", {})
        wait_until(lambda: task.id in one.ledger.ends())
        wait_until(lambda: get(where, "/readyz")[0] == 200 and one.ask("status")["ready"] == 2)
        assert (one.ask("status")["fetch_error"], one.worker_pids()) == ("", pids)


@pytest.mark.slow
@pytest.mark.parametrize("why", ["recycling", "reload"])
def test_the_status_names_the_error_of_a_replaced_worker_for_which_its_successor_waits(
    daemon, fresh_server, namespace, why
):
    with (
        connect(fresh_server.url) as redis,
        Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        redis.execute_command("ACL SETUSER", "app", "on", ">right", "~*", "+@all")
        url = fresh_server.url.replace("://", "://app@")
        one = daemon(
            redis={"url": url, "password_file": "password"},
            overlap_workers=False,
            recycle={"max_tasks": 1 if why == "recycling" else 0},
        )
        (one.directory / "password").write_text("right")
        task = client.enqueue("count", {"until": "over"}, retention="1h")
        wait_until(one.start().ledger.starts)
        if why == "reload":
            one.ask("reload")
            wait_until(lambda: one.ask("status")["leaving"])

        with wrong_password(one, redis) as reason:
            (one.directory / "over").touch()
            status = wait_until(lambda: reason in (found := one.ask("status"))["status"] and found)
            assert status["status"].startswith("0 of 1 worker running")
            assert (status["ready"], status["pools"]["default"]["ready"]) == (0, 0)

        client.result(task, timeout=LONG_S)
        wait_until(lambda: one.ask("status")["ready"] == 1)
        assert one.ledger.starts() == {task.id: 1}


@pytest.mark.slow
def test_a_worker_that_may_not_acknowledge_is_reported(daemon, fresh_server, namespace):
    with (
        connect(fresh_server.url) as redis,
        Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        one = daemon(redis_url=fresh_server.url).start()
        redis.execute_command("ACL SETUSER", "default", "-xack")
        task = client.enqueue("count", {}, retention="1h")
        error = wait_until(lambda: one.ask("status")["fetch_error"])
        assert re.search(NO_PERMISSION, error)
        redis.execute_command("ACL SETUSER", "default", "+xack")
        client.result(task, timeout=LONG_S)
        wait_until(lambda: one.ask("status")["ready"] == 1)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"max_in_flight": 2}, {"rate_limit": "10/s"}])
def test_an_idle_queue_with_a_limit_counts_as_working_while_it_can_be_read(
    daemon, fresh_server, namespace, limit
):
    with connect(fresh_server.url) as redis:
        one = daemon(redis_url=fresh_server.url, queues={"broken": 1, "idle": limit}).start()
        with watched(one) as ready:
            redis.set(Namespace(namespace).queue("broken").stream, "of the wrong type")
            wait_until(lambda: "queue broken" in [line["where"] for line in one.log_records("redis failed")])
            time.sleep(LONGER_THAN_AN_ALARM_S)
        assert set(ready) == {1}
        redis.execute_command("ACL SETUSER", "default", "-xreadgroup")
        wait_until(lambda: one.ask("status")["ready"] == 0)


@contextmanager
def restarted_server(tmp_path, server):
    def outage():
        server.stop()
        time.sleep(LONGER_THAN_AN_ALARM_S)
        server.start(LONG_S)

    yield server.url, outage, lambda key: server.url


@contextmanager
def cluster(tmp_path, server):
    with Cluster(tmp_path) as nodes:

        def outage():
            for node in nodes.primaries:
                disconnect_workers(node.redis)

        yield nodes.url, outage, lambda key: nodes.primary_of(key).server.url


@contextmanager
def sentinels(tmp_path, server):
    with Sentinels(tmp_path) as found:
        yield found.url, found.fail_over, lambda key: found.servers[found.primary].url


@pytest.mark.slow
@pytest.mark.parametrize("setup", [restarted_server, cluster, sentinels])
def test_workers_that_need_not_fetch_raise_no_alarm_even_after_an_outage(
    daemon, fresh_server, namespace, tmp_path, setup
):
    """Busy, paused, quiet and draining workers, and one that has a healthy queue beside a broken one."""
    with ExitStack() as stack:
        url, outage, server_of = stack.enter_context(setup(tmp_path, fresh_server))
        client = stack.enter_context(Client(url, namespace=namespace, timeout=LONG_S))
        inspector = stack.enter_context(Inspector(url, namespace=namespace, timeout=LONG_S))
        pools = {"busy": ["busy"], "paused": ["paused"], "mixed": ["broken", "default"]}
        fetching = daemon(
            redis_url=url,
            queues=[queue for queues in pools.values() for queue in queues],
            pools={
                name: {"queues": queues, "workers": 1, "concurrency": 1} for name, queues in pools.items()
            },
        ).start()
        quiet = daemon(redis_url=url, queues=["quiet"]).start()
        assert quiet.ask("quiet")["ok"]
        inspector.pause("paused")
        client.enqueue("sync", {"until": "over"}, queue="busy", task_id="draining")
        wait_until(lambda: "draining" in fetching.ledger.starts())
        assert fetching.ask("reload", wait=True)["ok"]
        client.enqueue("sync", {"until": "over"}, queue="busy", task_id="busy")
        wait_until(lambda: "busy" in fetching.ledger.starts())
        stream = Namespace(namespace, setup is cluster).queue("broken").stream
        with connect(server_of(stream)) as redis:
            redis.set(stream, "of the wrong type")

        with watched(fetching) as ready, watched(quiet) as ready_while_quiet:
            outage()
            wait_until(lambda: all(one.ask("status")["redis"]["reached"] for one in (fetching, quiet)))
            time.sleep(LONGER_THAN_AN_ALARM_S)
        assert (set(ready), set(ready_while_quiet)) == ({3}, {1})
        assert any(record["where"] == "queue broken" for record in fetching.log_records("redis failed"))
