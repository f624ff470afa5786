"""Tells an adapter's library of the tasks that were cancelled or deleted before they could tell it.

Only a worker has the application, but a deletion must not need one. So the script that ends such a task keeps
its payload in the queue's set ``unreported`` (lua/parts/unreported.lua). A daemon then enqueues a *notice*
with that payload, whose handler reports a revocation.

A notice has a kind of its own, so that no worker of an earlier version can run the task in it.
"""

from __future__ import annotations

from chronosd.broker.commands import BATCH, BATCH_BYTES, Command, call
from chronosd.broker.keys import QueueKeys
from chronosd.broker.message import DEFAULT_MAX_RETRY, frame_of_new
from chronosd.task import State

NOTICE_KIND = "celery.chronosd_revoked"
"""As lua/parts/unreported.lua has it. Celery's tools take a task with this prefix for a built-in one."""


def enqueue_notices(queue: QueueKeys) -> Command[int]:
    """Enqueues one batch of notices. Returns how many are left."""
    frame = frame_of_new(NOTICE_KIND, queue.name, DEFAULT_MAX_RETRY, False, 0, int(State.PENDING))
    args = [queue.task_prefix, BATCH, BATCH_BYTES, *frame]
    return call("enqueue_notices", (queue.stream, queue.unreported), args, int)
