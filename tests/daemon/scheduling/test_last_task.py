"""Workers keep the outcome of each schedule's latest task, with or without a history."""

import pytest

from chronosd import Client, Inspector
from tests.support.interfaces.schedule_rows import last_task, listed
from tests.support.servers.monitor import Monitor
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
import os
from chronosd import handler

@handler("good")
async def good(): ...

@handler("bad", max_retry=0, discard=True)
async def bad():
    raise OSError("no such table")

@handler("fatal", max_retry=0, discard=True)
async def fatal():
    os.kill(os.getpid(), 9)
"""
SHOWN = {"good": "Succeeded", "bad": "Failed, discarded", "fatal": "Failed, discarded"}
CONFIG = {"handlers": ["handlers"], "schedules": {kind: {"kind": kind, "every": "24h"} for kind in SHOWN}}


def run_and_see(one, url, namespace, name):
    wait_until(lambda: last_task(url, namespace, name) == "never")
    assert one.run_command("schedule", "run", name).returncode == 0
    wait_until(lambda: last_task(url, namespace, name) == SHOWN[name])


def test_a_manual_run_shows_its_outcome_without_a_history(daemon, redis_url, namespace):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    for name in SHOWN:
        run_and_see(one, redis_url, namespace, name)
    ends = {name: item["last_task"]["end"] for name, item in listed(redis_url, namespace).items()}
    assert ends == {"good": "succeeded", "bad": "discarded", "fatal": "discarded"}
    assert " succeeded " in one.run_command("schedule", "ls").stdout


def test_an_outcome_outlasts_the_history(daemon, client, inspector, redis, ns, redis_url, namespace):
    daemon(handlers=HANDLERS, config={"handlers": ["handlers"], "history": {}}).start()
    client.schedule("nightly", "bad", {}, every="1s", discard=True, max_retry=0)
    wait_until(lambda: inspector.ended_tasks().tasks)
    client.pause_schedule("nightly")
    wait_until(lambda: last_task(redis_url, namespace, "nightly") == "Failed, discarded")
    redis.delete(ns.queue("default").ended)  # as a burst of other tasks does
    assert last_task(redis_url, namespace, "nightly") == "Failed, discarded"


def test_other_tasks_cost_no_command(daemon, client, redis, redis_url, ns):
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        daemon(handlers=HANDLERS, config={"handlers": ["handlers"]}).start()
        for kind in ("good", "bad"):
            client.enqueue(kind, {}, task_id=f"order#{kind}:7", max_retry=0)
        wait_until(lambda: not redis.xlen(ns.queue("default").stream))
    words = {word for command in seen.commands for word in command}
    assert "XACK" in words
    assert not [word for word in words if word.startswith(ns.queue("default").outcome(""))]


@pytest.mark.slow
def test_on_a_cluster(daemon, cluster, namespace):
    one = daemon(handlers=HANDLERS, config=CONFIG, redis_url=cluster.url).start()
    for name in ("good", "bad"):
        run_and_see(one, cluster.url, namespace, name)
    options = {"namespace": namespace, "timeout": LONG_S}
    with Client(cluster.url, **options) as client, Inspector(cluster.url, **options) as inspector:
        client.schedule("stored", "good", {}, every="24h")
        inspector.run_schedule(inspector.stored_schedule("stored"))
        wait_until(lambda: last_task(cluster.url, namespace, "stored") == "Succeeded")
        assert client.unschedule("stored")


def test_a_failed_attempt_shows_while_a_later_task_is_unfinished(daemon, redis_url, namespace):
    handlers = """
        import asyncio, os

        async def job(task):
            if not os.path.exists("failed"):
                open("failed", "w").write(task.id)
                raise ValueError("declined")
            await asyncio.sleep(3600)
    """
    schedules = {"job": {"every": "1s", "kind": "job"}}
    config = {"handlers": {"job": "handlers:job"}, "schedules": schedules, "shutdown_timeout": "10ms"}
    one = daemon(handlers=handlers, config=config).start()
    found = wait_until(lambda: listed(redis_url, namespace).get("job", {}).get("last_finished_task"))
    assert (found["id"], found["end"]) == ((one.directory / "failed").read_text(), "retried")
