"""Passes against real daemons. The test runs them itself, so it need not wait for their interval."""

import time
from contextlib import closing

import pytest

from chronosd.inspector.alerts.watch import BACKUP_DELAY_S
from tests.support.apps.troubles import SECRET, codes
from tests.support.servers.chat import TOKEN, Chat, serving
from tests.support.servers.plain_client import connect
from tests.support.waiting import wait_until


def wait_for(inspector, state, count, queue="default"):
    wait_until(lambda: getattr(inspector.queue_stats(queue), state) == count)


def test_dead_letters_are_counted_by_kind_and_reported_once_by_two_daemons(
    watched, chat, client, inspector, redis, namespace
):
    both = [watched(), watched()]
    client.enqueue_many([("send", {"token": SECRET})] * 120 + [("pay", {"token": SECRET})] * 80)
    wait_for(inspector, "archived", 200)
    for one in both * 4:
        one.run()
    sentence = "New: Tasks were archived after failures in the last 24 hours (new-dead-letters, queue default"
    assert [sorted(lines) for lines in chat.messages] == [
        [f"{sentence}, kind pay, 80 tasks)", f"{sentence}, kind send, 120 tasks, OSError)"]
    ]
    inspector.purge("default", ["archived"])
    for one in both * 5:
        one.run()
    assert codes(chat)[1:] == [["Ended new-dead-letters"] * 2]
    stored = str(redis.hgetall(f"{namespace}:alerts"))
    assert not any(secret in f"{chat.posts} {stored}" for secret in (SECRET, TOKEN))


def test_a_failed_subtask_is_counted_without_its_parents_until_only_they_remain(
    watched, chat, client, inspector
):
    one = watched()
    client.enqueue("order", {"token": SECRET, "depth": 1})
    wait_for(inspector, "archived", 3)
    one.run(2)
    ((line,),) = chat.messages
    assert line.endswith("kind send, 1 task, OSError)")
    inspector.purge("default", ["archived"], kind="send")
    one.run(2)
    assert chat.messages[1][0].endswith("kind order, 1 task)")


def test_waiting_delayed_paused_and_cancelled_tasks_and_a_single_retry_cause_no_message(
    watched, chat, client, inspector
):
    one = watched(keys={"queues": ["default", "paused"]}, wait="1s")
    inspector.pause("paused")
    client.enqueue("hold", queue="paused", delay=2)
    client.enqueue("hold", delay="1h")
    naps = client.enqueue_many([("nap", {})] * 6)
    wait_for(inspector, "retry", 6)
    client.cancel(naps[0].id)
    client.enqueue("sync", {"token": SECRET, "failures": 1})
    wait_until(lambda: (inspector.queue_stats("paused").oldest_pending_s or 0) > 1)
    one.run(3)
    assert (chat.posts, one.error) == ([], "")


def test_a_failing_kind_is_reported_without_a_console(watched, chat, client, inspector):
    one = watched()
    client.enqueue("sync", {"token": SECRET, "failures": 3}, key=SECRET)
    wait_until(lambda: [task.retried for task in inspector.list_tasks("default", "active").tasks] == [3])
    one.run(3)
    assert chat.messages == [
        ["New: Tasks keep failing (failing, queue default, kind sync, 1 task, KeyError)"]
    ]


def test_each_queue_has_a_backlog_after_its_own_wait(watched, chat, client, inspector):
    queues = ["default", "bulk", "slow"]
    one = watched(
        keys={"queues": queues, "concurrency": 1}, wait={"default": "1s", "bulk": False, "old": False}
    )
    for queue in [*queues, "old"] * 3:
        client.enqueue("hold", queue=queue)
    wait_until(lambda: (inspector.queue_stats("old").oldest_pending_s or 0) > 1.1)
    one.run(3)
    ((line,),) = chat.messages
    assert line.startswith("New: Tasks wait too long for their start (behind, queue default, ")


@pytest.mark.slow
def test_a_blocked_loop_of_one_daemon_is_reported_once_whichever_daemon_sends(
    watched, chat, client, inspector, tmp_path
):
    leader = watched(keys={"queues": ["other"]})
    leader.run()
    blocked = watched()
    client.enqueue("block")
    wait_until(lambda: blocked.daemon.ask("status")["workers"][0]["beat_age_s"] > 3)
    for one in [blocked, leader] * 2 + [leader] * 4:
        one.run()
    assert leader.daemon.stop() == 0
    blocked.run(4)
    assert codes(chat) == [["New blocked-loop"]]
    assert blocked.memory["role"] == "leader"


def test_only_the_url_that_has_refused_gets_a_message_again(watched, chat, client, inspector):
    with serving(Chat()) as down:
        down.mode = "refuse"
        leader, other = watched(chat.url, down.url), watched(chat.url, down.url)
        client.enqueue("send", {"token": SECRET})
        wait_for(inspector, "archived", 1)
        leader.run(2)
        other.run()
        refusal = "did not accept a message, which will be sent again"
        assert (leader.error, other.error) == (
            f"alerts.to[1] (HTTP status 503) {refusal}",
            f"alerts.to[1] {refusal}",
        )
        down.mode = "accept"
        leader.run(2)
        other.run()
        assert (len(chat.posts), down.posts, down.requests) == (1, chat.posts, 2)
        assert leader.error == other.error == ""


def test_the_leader_reports_an_outage_and_one_backup_leader_repeats_it_much_later(watched, chat, tmp_path):
    daemons = [watched() for _ in range(3)]
    for one in daemons * 2:
        one.run()
    assert sorted(one.memory["role"] for one in daemons) == ["backup", "leader", "other"]

    def run_all(passes, url):
        for one in daemons:
            one.redis_url = url or one.daemon.redis_url
            one.run(passes)

    run_all(3, f"unix://{tmp_path}/none")
    assert codes(chat) == [["New daemon-without-redis"]]
    for one in daemons:
        one.memory["outage_since"] = time.time() - BACKUP_DELAY_S
    run_all(2, f"unix://{tmp_path}/none")
    run_all(4, None)
    assert codes(chat) == [["New daemon-without-redis"]] * 2 + [["Ended daemon-without-redis"]] * 2


def test_a_full_server_is_not_reported_as_unreachable(watched, chat, fresh_server):
    one = watched()
    one.redis_url = fresh_server.url
    with closing(connect(fresh_server.url)) as redis:
        redis.config_set("maxmemory", 1)
        one.run(3)
        redis.config_set("maxmemory", 0)
    one.run(3)
    assert codes(chat) == [["New daemon-refused"], ["Ended daemon-refused"]]


def test_a_daemon_that_has_stopped_is_forgotten(watched, inspector, redis, namespace):
    leader, other = watched(), watched()
    leader.run()
    other.run()
    assert other.daemon.stop() == 0
    leader.run()
    assert sorted(redis.hkeys(f"{namespace}:alerts"))[:2] == [
        f"daemon {leader.daemon.name}".encode(),
        b"ledger",
    ]


def test_dead_letters_do_not_end_when_newer_ones_displace_them_from_the_sample(
    watched, chat, client, inspector
):
    one = watched()
    client.enqueue("send", {"token": SECRET})
    client.enqueue("pay", {"token": "anna.Schmidt"})
    wait_for(inspector, "archived", 2)
    one.run(2)
    client.enqueue_many([("pay", {"token": SECRET})] * 1001)
    wait_for(inspector, "archived", 1003)
    one.run(4)
    assert codes(chat) == [["New new-dead-letters"] * 2, ["Still new-dead-letters"]]
    assert ("anna" in str(chat.posts), "about 1002 tasks" in chat.messages[1][0]) == (False, True)
    inspector.purge("default", ["archived"], kind="send")
    one.run(3)
    assert codes(chat)[2:] == [["Ended new-dead-letters"]]


def test_a_daemon_that_has_started_with_a_bad_url_says_so(watched):
    one = watched("slak://s3cret")
    one.run()
    assert "alerts.to[0]: is not a URL that Apprise can send to" in one.error


@pytest.mark.parametrize("field", ["ledger", "until", "daemon other"])
def test_a_field_that_another_program_has_written_is_ignored(watched, chat, redis, namespace, field):
    one = watched()
    redis.hset(f"{namespace}:alerts", field, "[1")
    one.run(2)
    assert (chat.posts, one.error, one.memory["outage_since"]) == ([], "", None)
