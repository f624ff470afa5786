"""Troubles that leave no failed task in Redis, and passes that cannot look for them."""

import os
import shutil
import signal
import time
from contextlib import closing

import pytest

from chronosd import Client, Inspector, TaskIdConflict
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.inspector.alerts.state import ENDED_AFTER
from chronosd.web.console.attention import items
from tests.support.apps.troubles import HANDLERS, SECRET, codes
from tests.support.daemons.watched import Watched
from tests.support.queues.many_queues import ManyQueues
from tests.support.servers.chat import MailServer, serving
from tests.support.servers.cluster import Cluster
from tests.support.servers.plain_client import connect
from tests.support.servers.round_trips import counted_round_trips
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until

slow = pytest.mark.slow


def wait_for_findings(inspector, *wanted):
    """Waits until `doctor` has these codes, and returns their findings."""

    def found():
        findings = [finding for finding in inspector.examine().findings if finding.code in wanted]
        return {finding.code for finding in findings} == set(wanted) and findings

    return wait_until(found)


def wait_for_reports(inspector, count):
    """Waits until the daemon has published its state so many more times."""
    for _ in range(count):
        before = {daemon.at for daemon in inspector.daemons()}
        wait_until(lambda: {daemon.at for daemon in inspector.daemons()} - before)  # noqa: B023


@pytest.fixture
def watched_at(daemon, chat):
    def start(url, **keys):
        started = daemon(handlers=HANDLERS, config={"handlers": ["handlers"]}, redis_url=url, **keys).start()
        return Watched(started, [chat.url], {})

    return start


def test_tasks_without_a_handler_and_tasks_that_keep_postponing_themselves(watched, chat, client):
    site = watched(wait="1s")
    client.enqueue_many([("renamed", {})] * 50 + [("poll", {})] * 5)
    wait_until(lambda: site.run() or sum(map(len, chat.messages)) == 2)
    site.run(2)
    assert sorted(line for lines in chat.messages for line in lines) == [
        "New: No worker has a handler for these tasks, or for their arguments (unknown-kind, queue default,"
        " kind renamed, 50 tasks)",
        "New: Tasks keep being postponed (postponed, queue default, kind poll, 5 tasks)",
    ]


def test_discarded_tasks_and_trimmed_dead_letters_are_warnings_that_reach_the_chat(
    watched, chat, client, inspector
):
    site = watched(keys={"janitor": {"max_archived": 2, "interval": "1s"}}, ignore=["new-dead-letters"])
    client.enqueue_many([("ping", {"fails": True}, {"max_retry": 0, "discard": True})] * 5)
    client.enqueue_many([("send", {"token": SECRET})] * 3)
    findings = wait_for_findings(inspector, "discarded", "dead-letters-trimmed")
    assert [finding.is_error for finding in findings] == [False, False]
    urgent, _ = items(findings, [], [], [], time.time())
    assert len(urgent) == 2, "the console shows what the chat says"
    site.run(4)
    assert codes(chat) == [["New dead-letters-trimmed"], ["New discarded"]]


@slow
def test_results_stay_until_memory_is_short_and_their_deletion_reaches_the_chat(
    watched_at, chat, namespace, tmp_path
):
    keys = {"namespace": namespace, "timeout": LONG_S}
    with (
        EmbeddedServer(tmp_path / "server") as server,
        connect(server.url) as redis,
        Client(server.url, **keys) as client,
        Inspector(server.url, **keys) as inspector,
    ):
        site, completed = watched_at(server.url), f"{namespace}:{{default}}:completed"
        once = {"task_id": "charge", "reuse_id": False, "retention": "1d"}
        client.result(client.enqueue("ping", {"fails": False}, **once), timeout=LONG_S)
        client.enqueue_many([("ping", {"fails": False}, {"retention": "1d"})] * 10_600)
        wait_until(lambda: redis.zcard(completed) == 10_601)
        wait_for_reports(inspector, 1)
        assert redis.zcard(completed) == 10_601

        def is_trimmed():
            redis.config_set("maxmemory", int(redis.info("memory")["used_memory"] / 0.77))
            client.enqueue("ping", {"fails": False})
            return redis.zcard(completed) == 10_000

        wait_until(is_trimmed)
        redis.config_set("maxmemory", 0)
        assert redis.zscore(completed, "charge") is None
        with pytest.raises(TaskIdConflict):
            client.enqueue("ping", {"fails": False}, **once)
        wait_for_findings(inspector, "results-trimmed")
        site.run(2)
        assert codes(chat) == [["New results-trimmed"]]


@slow(in_gate=True)
def test_an_idle_worker_that_keeps_dying(watched, chat, inspector):
    site, killed = watched(), set()
    for _ in range(6):
        (pid,) = wait_until(lambda: set(site.daemon.wait_workers(1)) - killed)
        wait_until(
            lambda: [worker["state"] for worker in site.daemon.ask("status")["workers"]] == ["fetching"]
        )
        os.kill(pid, signal.SIGKILL)
        killed.add(pid)
    wait_for_findings(inspector, "crash-loop")
    wait_until(lambda: inspector.daemons()[0].ready)
    site.run(3)
    assert codes(chat) == [["New crash-loop"]]


def test_each_tenfold_growth_of_dead_letters_is_reported_beyond_the_sample(watched, chat, client, inspector):
    site = watched()
    for total in (120, 2520):
        client.enqueue_many([("pay", {"token": ""})] * (total - inspector.queue_stats("default").archived))
        wait_until(lambda: inspector.queue_stats("default").archived == total)  # noqa: B023
        site.run(2)
    assert [lines[0].rpartition(", ")[2] for lines in chat.messages] == ["120 tasks)", "about 2520 tasks)"]


def test_a_mail_url_with_an_unknown_recipient_seldom_repeats_its_message(watched, client, inspector):
    with serving(MailServer()) as mail:
        mail.unknown = {"gone@shop.test"}
        site = watched(f"{mail.url},gone@shop.test")
        client.enqueue("send", {"token": SECRET})
        wait_until(lambda: inspector.queue_stats("default").archived)
        began_at = time.monotonic()
        site.run(8)
        assert 2 <= len(mail.mails) <= 2 + (time.monotonic() - began_at) // 54
        assert "did not accept a message" in site.error


# -- lost data ----------------------------------------------------------------------------------------------


def expect_one_message_of_loss(site, chat, inspector):
    (finding,) = wait_for_findings(inspector, "data-lost")
    site.run(ENDED_AFTER + 2)
    assert (codes(chat)[-1:], finding.is_error) == ([["New data-lost"]], True)


def test_a_flush_is_reported_once_and_ends_no_problem(watched_at, chat, fresh_server):
    site = watched_at(fresh_server.url, namespace="shop")
    with (
        Client(fresh_server.url, namespace="shop", timeout=LONG_S) as client,
        Inspector(fresh_server.url, namespace="shop", timeout=LONG_S) as inspector,
        closing(connect(fresh_server.url)) as redis,
    ):
        client.enqueue("send", {"token": SECRET})
        wait_until(lambda: inspector.queue_stats("default").archived)
        site.run(2)
        for _ in range(2):
            redis.flushdb()
            expect_one_message_of_loss(site, chat, inspector)
    assert codes(chat) == [["New new-dead-letters"], ["New data-lost"]]


@slow
def test_a_restart_from_an_older_snapshot_is_a_loss_and_one_with_all_data_is_none(watched_at, chat, tmp_path):
    server = EmbeddedServer(tmp_path / "server", extra_args=("--appendfsync", "always")).start()
    try:
        site = watched_at(server.url, namespace="shop")
        with Inspector(server.url, namespace="shop", timeout=LONG_S) as inspector:
            wait_for_reports(inspector, 1)
            server.kill()
            files = tmp_path / "server"
            shutil.copytree(files, tmp_path / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
            server.start()
            wait_for_reports(inspector, 3)
            site.run(2)
            assert chat.posts == []
            server.kill()
            shutil.copytree(tmp_path / "snapshot", files, dirs_exist_ok=True)
            server.start()
            expect_one_message_of_loss(site, chat, inspector)
            assert not site.daemon.log_records("consumer group had vanished, created again")
    finally:
        server.kill()


@slow
def test_a_failover_that_keeps_the_data_is_no_loss_but_a_flush_of_the_new_primary_is(
    watched_at, chat, tmp_path
):
    with (
        Sentinels(tmp_path) as sentinels,
        Inspector(sentinels.url, namespace="shop", timeout=LONG_S) as inspector,
    ):
        site = watched_at(sentinels.url, namespace="shop")
        wait_for_reports(inspector, 2)
        site.run()
        first = sentinels.primary
        sentinels.fail_over()
        wait_until(lambda: sentinels.primary != first and sentinels.agree_on(sentinels.primary))
        wait_for_reports(inspector, 3)
        site.run(2)
        assert chat.posts == []
        with closing(connect(f"redis://127.0.0.1:{sentinels.primary}")) as redis:
            redis.flushall()
        expect_one_message_of_loss(site, chat, inspector)
        assert len(chat.posts) == 1


@slow(in_gate=True)
def test_a_flush_of_a_cluster_node_that_has_only_a_queue(watched_at, chat, tmp_path):
    with Cluster(tmp_path) as cluster:
        node = cluster.primaries[0]
        namespace = cluster.namespace_with(node, 0)
        site = watched_at(cluster.url, namespace=namespace, queues=[cluster.queue_on(node)])
        with Inspector(cluster.url, namespace=namespace, timeout=LONG_S) as inspector:
            site.run()
            node.redis.flushall()
            expect_one_message_of_loss(site, chat, inspector)
        assert len(chat.posts) == 1


# -- passes -------------------------------------------------------------------------------------------------


def test_a_pass_that_fails_is_reported_at_once_and_so_is_its_recovery(watched, chat):
    site = watched()
    site.redis_url = "no URL"
    site.run(2)
    assert (codes(chat), site.failure) == ([["New alerts-failed"]], "reported")
    site.redis_url = site.daemon.redis_url
    site.run(ENDED_AFTER)
    assert (codes(chat)[1:], site.failure, site.error) == ([["Ended alerts-failed"]], "", "")


def test_a_wrong_password_is_named(watched, chat, fresh_server):
    site = watched()
    site.redis_url = fresh_server.url
    with closing(connect(fresh_server.url)) as redis:
        redis.config_set("requirepass", "rotated")
        site.run(2)
    assert chat.messages == [
        ["New: Redis refuses a daemon's commands (daemon-refused, wrong user or password)"]
    ]


@pytest.mark.parametrize("topology", ["plain", pytest.param("sentinel", marks=slow), "cluster"])
def test_a_pass_over_200_queues_waits_less_than_5_s_for_a_server_20_ms_away(
    request, watched, chat, namespace, tmp_path, topology
):
    site = watched()
    if topology == "sentinel":
        sentinels = Sentinels(tmp_path).start()
        request.addfinalizer(sentinels.close)
        site.redis_url = sentinels.url
    elif topology == "cluster":
        site.redis_url = request.getfixturevalue("cluster").url
    with Inspector(site.redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        ManyQueues(inspector, 200).mix(5)
    site.run()
    with counted_round_trips() as trips:
        site.run()
    assert (len(trips) <= 5 / 0.02, trips.most_commands <= 5000, len(chat.posts)) == (True, True, 1)
