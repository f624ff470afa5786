"""Before a cancellation by force, the commands name the tasks that would fail with the worker."""

import pytest
from click.testing import CliRunner

from chronosd.cli import workflow
from chronosd.cli.task import actions
from chronosd.values.opaque import OPAQUE
from tests.support.queues.flow import chain_of


@pytest.mark.parametrize("command", [actions.cancel, workflow.cancel], ids=["task", "workflow"])
def test_only_a_task_of_celery_that_has_started_would_fail(command, flow, bench_url, namespace, ns):
    stuck = f"{flow.chain(chain_of(2))}:0"
    flow.take(stuck)
    for task_id in ("fetched", "started"):
        flow.client.enqueue("shop.pay", {"args": "()", "kwargs": "{}", OPAQUE: "message"}, task_id=task_id)
        entry = flow.take(task_id).entry
    flow.redis.hset(ns.queue("default").task("started"), "started_by", entry)
    words = [stuck, "--force", "--yes", "--redis", bench_url, "--namespace", namespace]
    result = CliRunner().invoke(command, words)
    assert result.exit_code == 0, result.output
    assert result.stderr == (
        "1 other task would fail with WorkerLostError: started (shop.pay)."
        " 1 other task would start again: fetched (shop.pay).\n"
    )
