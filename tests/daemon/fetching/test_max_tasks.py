"""A worker starts exactly `recycle.max_tasks` tasks, and leaves the others in their queues."""

import pytest

from tests.support.waiting import wait_until

HANDLERS = """
async def on_loop(task):
    with ledger.run(task.id):
        pass

def in_thread(task):
    with ledger.run(task.id):
        pass
"""
QUEUES = {"a": 3, "b": 1, "capped": {"max_in_flight": 50}, "rated": {"rate_limit": "1000/s"}}


@pytest.mark.parametrize(("kind", "limit"), [("in_thread", 1), ("on_loop", 7), ("on_loop", 1100)])
def test_no_more_of_a_backlog_is_fetched_than_may_run(worker, kind, limit):
    one = worker(HANDLERS, queues=QUEUES, concurrency=64, recycle={"max_tasks": limit})
    for name in QUEUES:
        one.enqueue_many(kind, limit + 20, queue=name)
    one.start()
    one.link.send({"t": "offer", "queues": {"capped": 50, "rated": 50}})
    wait_until(lambda: one.succeeded() >= limit, what="its tasks")
    assert [one.pending(name) for name in QUEUES] == [0] * len(QUEUES)
    assert one.drain() == 0
    assert one.ledger.starts().total() == limit


def test_what_one_blocking_read_brings_beyond_the_limit_goes_back(worker):
    one = worker(HANDLERS, queues={"a": 1, "b": 1}, recycle={"max_tasks": 1}).start()
    one.wait_blocked()
    with one.redis.pipeline() as transaction:
        for name, queue in one.queues.items():
            task_id = one.enqueue("on_loop", queue=name, delay="1h")
            transaction.zrem(queue.scheduled, task_id).xadd(queue.stream, {"task_id": task_id})
        transaction.execute()
    wait_until(lambda: one.succeeded() and not one.pending("a") + one.pending("b"), what="one task")
    assert one.drain() == 0
    assert one.ledger.starts().total() == 1
    assert sum(one.redis.xlen(queue.stream) for queue in one.queues.values()) == 1
