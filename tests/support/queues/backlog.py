"""Writes pending tasks that were enqueued in the past."""

from collections.abc import Iterable

from redis import Redis

from chronosd import State
from chronosd.broker.keys import QueueKeys
from chronosd.broker.message import Message, encode


def add_backlog(redis: Redis, queue: QueueKeys, tasks: Iterable[tuple[str, float]]) -> None:
    """Adds a task for each kind and age in seconds, the oldest first."""
    now = redis.time()[0]
    with redis.pipeline(transaction=False) as pipeline:
        for number, (kind, age_s) in enumerate(tasks):
            message = Message(f"old-{number}", kind, queue.name, b"{}")
            fields = {"msg": encode(message, State.PENDING), "state": int(State.PENDING)}
            pipeline.hset(queue.task(message.id), mapping=fields)
            pipeline.xadd(queue.stream, {"task_id": message.id}, f"{int((now - age_s) * 1000)}-{number}")
        pipeline.execute()
