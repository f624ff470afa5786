"""How an idle worker learns that a key of an empty queue has been paused or limited.

A fetch reports that, but an idle worker sends none, and its blocking read would claim the key's tasks. It
therefore asks about all queues that are awake, once a second and with one script for many of them.
"""

from __future__ import annotations

import time

from chronosd.broker.commands import in_parts
from chronosd.broker.tasks.index import has_key_limits
from chronosd.errors import BrokerError
from chronosd.worker.replies import round_trip
from chronosd.worker.state.worker import WorkerState

_QUEUES_PER_SCRIPT = 100


async def check_key_limits(worker: WorkerState) -> bool:
    """Has the next cycle fetch from the queues that have changed. Returns whether a check was due.

    Raises BrokerError.
    """
    without = {*worker.failures.queues_in_backoff(), *worker.mode.paused}
    if not (due := worker.picker.due_checks(time.monotonic(), without)):
        return False
    parts = list(in_parts(due, 1 if worker.redis.target.is_cluster else _QUEUES_PER_SCRIPT))
    commands = [has_key_limits([worker.queues[queue] for queue in part]) for part in parts]
    replies = await round_trip(worker, worker.redis.run_many(commands))
    for part, reply in zip(parts, replies, strict=True):
        for place, queue in enumerate(part):
            # the fetch also finds out which queue an error is from
            if isinstance(reply, BrokerError) or reply[place] != (queue in worker.controls.key_limited):
                worker.picker.note_non_empty(queue)
    return True
