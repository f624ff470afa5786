"""A timeout in the main thread, together with ``retry_on``, ``max_tasks`` and ``preload``."""

import pytest

from chronosd import Inspector
from tests.support.waiting import LONG_S

SOURCE = """
import time
from chronosd import handler

@handler("retried", timeout="100ms", retry_on=(TimeoutError,))
def retried() -> None:
    time.sleep(600)

@handler("not_retried", timeout="100ms", retry_on=(KeyError,))
def not_retried() -> None:
    time.sleep(600)
"""


@pytest.mark.parametrize("preload", [False, True])
def test_it_counts_as_a_timeout_error_in_workers_that_run_one_task_each(daemon, client, queue, preload):
    config = {
        "handlers": ["handlers"],
        "pools": {"solo": {"queues": ["default"], "concurrency": 1, "recycle": {"max_tasks": 1}}},
        "retry": {"base": "10ms", "cap": "10ms"},
    }
    one = daemon(handlers=SOURCE, config=config, preload=preload, kill_grace="10m").start()
    ids = [client.enqueue(kind, {}, max_retry=1).id for kind in ("retried", "not_retried")]
    queue.wait_finished()
    with Inspector(one.redis_url, namespace=one.namespace, timeout=LONG_S) as inspector:
        retried, not_retried = (inspector.show_task("default", task_id).attempts for task_id in ids)
    assert (len(retried), len(not_retried)) == (2, 1)
    attempts = [*retried, *not_retried]
    assert {attempt.error for attempt in attempts} == {"TimeoutError: timed out after 100ms"}
    assert len({attempt.worker for attempt in attempts}) == 3
    assert one.stop() == 0
