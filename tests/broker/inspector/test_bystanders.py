"""Before a cancellation by force, the commands name the tasks that would fail with the worker."""

import pytest
from click.testing import CliRunner
from redis import Redis

from chronosd import Client
from chronosd.cli import workflow
from chronosd.cli.task import actions
from chronosd.values.opaque import OPAQUE
from tests.support.queues.flow import chain_of
from tests.support.waiting import LONG_S


@pytest.mark.parametrize("command", [actions.cancel, workflow.cancel], ids=["task", "workflow"])
def test_only_a_task_of_celery_that_has_started_would_fail(command, flow, bench_url, namespace, ns):
    stuck = f"{flow.chain(chain_of(2))}:0"
    flow.take(stuck)
    for task_id in ("cancelled", "fetched", "started"):
        flow.client.enqueue("shop.pay", {"args": "()", "kwargs": "{}", OPAQUE: "message"}, task_id=task_id)
        entry = flow.take(task_id).entry
    flow.redis.hset(ns.queue("default").task("started"), "started_by", entry)
    flow.client.cancel("cancelled")
    words = [stuck, "--force", "--yes", "--redis", bench_url, "--namespace", namespace]
    result = CliRunner().invoke(command, words)
    assert result.exit_code == 0, result.output
    assert result.stderr == (
        "1 other task would fail with WorkerLostError: started (shop.pay)."
        " 1 other task would start again: fetched (shop.pay).\n"
    )


def test_a_queue_that_may_not_be_read_does_not_prevent_the_cancellation(fresh_server, namespace):
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("job", queue="foreign")
        task = client.enqueue("job")
    with Redis.from_url(fresh_server.url) as redis:
        rights = (f"~{namespace}:{{default}}:*", f"~{namespace}:[a-z]*", "+@all")
        redis.execute_command("ACL", "SETUSER", "team", "on", ">pw", *rights)
    url = fresh_server.url.replace("://", "://team:pw@")
    words = ["default", task.id, "--force", "--redis", url, "--namespace", namespace]
    result = CliRunner().invoke(actions.cancel, words)
    assert result.exit_code == 0, result.output
    assert "Some queues could not be read" in result.stderr
