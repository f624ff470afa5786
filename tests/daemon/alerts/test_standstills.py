"""Work that stands still causes a message, whatever else is in its queue, until its cause has gone."""

import signal

import pytest

from chronosd import Chain, State
from chronosd.inspector.alerts.state import ENDED_AFTER
from tests.support.apps.troubles import codes
from tests.support.waiting import wait_until


def hear(site, chat, *news):
    """Runs passes until the chat has got these lines, and checks that it gets no others."""
    wait_until(lambda: site.run() or {*news} <= {line for lines in codes(chat) for line in lines})
    site.run(ENDED_AFTER + 1)
    assert sorted(line for lines in codes(chat) for line in lines) == sorted(news)


def found(inspector):
    return {finding.code for finding in inspector.examine().findings if finding.queue}


@pytest.mark.parametrize("first", ["stall", "flaky", "nap"])
def test_one_task_behind_the_first_task_of_an_ordered_key(watched, chat, client, first):
    site = watched(keys={"queues": {"default": {"per_key": {"ordered": True}}}}, wait="1s")
    client.enqueue(first, key="account")
    client.enqueue("ping", {"fails": False}, key="account")
    hear(site, chat, "New behind")


def test_failures_behind_sleeping_workflows_stay_a_problem_until_their_tasks_have_gone(
    watched, chat, client, inspector
):
    first = watched()
    client.enqueue_many([("nap", {})] * 150 + [("flaky", {})] * 50)
    wait_until(
        lambda: inspector.queue_stats("default").retry == 200 and inspector.daemons()[0].failures == 50
    )
    hear(first, chat, "New failing")
    assert "kind flaky, at least 50 tasks" in chat.messages[0][0]

    first.daemon.stop()  # its counters end with it
    second = watched()
    client.enqueue_many([("flaky", {"fails": False})] * 20)
    wait_until(lambda: [daemon.attempts for daemon in inspector.daemons()] == [20])
    hear(second, chat, "New failing")
    assert found(inspector) == {"retrying"}

    inspector.purge("default", ["retry"], kind="flaky")
    hear(second, chat, "New failing", "Ended failing")


def test_a_burst_of_expired_tasks(watched, chat, client, inspector):
    *_, last = client.enqueue_many([("ping", {"fails": False}, {"expires": 1})] * 60)
    expires_at = inspector.find_task(last.id).expires_at
    wait_until(lambda: inspector.server_time() > expires_at)
    hear(watched(), chat, "New expiring")


@pytest.mark.parametrize(("kind", "is_stored"), [("stall", False), ("flaky", True)])
def test_a_unique_schedule_whose_one_task_does_not_end(watched, chat, client, kind, is_stored):
    schedules = {"intended": {"every": "1s", "kind": "nap", "unique": "1d"}}
    if not is_stored:
        schedules["sync"] = {"every": "1s", "kind": kind, "unique": "1d"}
    site = watched(keys={"schedules": schedules}, wait="1s", ignore=["behind", "late"])
    if is_stored:
        client.schedule("sync", kind, every="1s", unique="1d")
    hear(site, chat, "New schedule-blocked")
    assert f"kind {kind}, 1 task" in chat.messages[0][0]


def test_one_expired_task_that_blocks_a_chain(watched, chat, client, inspector):
    client.enqueue_chain(Chain().then("ping", {"fails": False}, expires=1).then("ping", {"fails": False}))
    (task,) = inspector.list_tasks("default", State.PENDING).tasks
    wait_until(lambda: inspector.server_time() > task.expires_at)
    client.enqueue("pay", {"token": ""})
    hear(watched(), chat, "New blocked-workflow", "New new-dead-letters")


def test_a_failed_task_that_blocks_a_chain_is_one_message(watched, chat, client, inspector):
    site = watched()
    client.enqueue_chain(Chain().then("pay", {"token": ""}).then("ping", {"fails": False}))
    wait_until(lambda: "blocked-workflow" in found(inspector))
    hear(site, chat, "New new-dead-letters")


def test_a_stored_schedule_whose_arguments_do_not_fit(watched, chat, client):
    client.schedule("nightly", "ping", {"failz": False}, cron="0 3 1 1 *")
    hear(watched(wait="1s"), chat, "New schedule-arguments")


def test_results_beyond_max_completed(watched, chat, client):
    site = watched(keys={"janitor": {"max_completed": 2, "interval": "1s"}})
    client.enqueue_many([("ping", {"fails": False}, {"retention": "1d"})] * 3)
    hear(site, chat, "New max-completed")


def test_a_schedule_that_differs_between_daemons(watched, chat):
    def with_token(token):
        schedule = {"cron": "0 3 1 1 *", "kind": "pay", "args": {"token": token}}
        return watched(keys={"schedules": {"yearly": schedule}}, wait="1s")

    site, _ = with_token("a"), with_token("b")
    hear(site, chat, "New schedule-differs")


def test_one_task_that_waits_for_a_quiet_daemon(watched, chat, client, inspector):
    site = watched(wait="1s")
    site.daemon.run_command("quiet")
    wait_until(lambda: [worker["state"] for worker in site.daemon.ask("status")["workers"]] == ["quiet"])
    client.enqueue("ping", {"fails": False})
    wait_until(lambda: site.run() or chat.messages)
    assert codes(chat) in ([["New behind"]], [["New unserved"]])


def test_one_task_that_waits_for_a_reload_without_overlap(watched, chat, client, inspector, tmp_path):
    site = watched(keys={"overlap_workers": False}, wait="1s")
    client.enqueue("hold")
    wait_until(lambda: inspector.queue_stats("default").active)
    site.daemon.send(signal.SIGHUP)
    wait_until(lambda: inspector.daemons()[0].awaited_task)
    client.enqueue("ping", {"fails": False})
    wait_until(lambda: site.run() or chat.messages)
    (tmp_path / "go").touch()
    assert codes(chat) in ([["New behind"]], [["New unserved"]])
