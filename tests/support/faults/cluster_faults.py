"""Faults in one part of a real cluster.

Each fault makes the queue ``away`` unavailable between ``begin`` and ``end``, while the queue ``healthy``
keeps working.
"""

import os
import signal
from itertools import count

from redis.crc import key_slot

from tests.support.servers.cluster import PRIMARIES, SHARED, Cluster
from tests.support.waiting import wait_until

_SETTINGS = (
    "--cluster-require-full-coverage no --cluster-replica-no-failover yes --appendonly yes --appendfsync no"
)


class NodeDown:
    """The queue's node is killed, and restarts with its data."""

    has_replicas = False
    shared_keys = 0

    def __init__(self, directory):
        self.cluster = Cluster(directory, replicas=self.has_replicas, extra_args=_SETTINGS.split())
        self.node, other, _ = self.cluster.primaries
        self.away, self.healthy = self.queues = [
            self.cluster.queue_on(primary) for primary in (self.node, other)
        ]
        self.namespace = self.cluster.namespace_with(self.node, self.shared_keys)

    def begin(self):
        self.node.server.kill()

    def end(self):
        self.node.server.start()

    def affects(self, key):
        return self.cluster.primary_of(key) == self.node

    def celery_id(self, prefix, *, is_affected):
        """Returns a Celery id whose revocation key is, or is not, unavailable during the fault."""
        ids = (f"{prefix}-{number}" for number in count())
        return next(id_ for id_ in ids if self.affects(f"{self.namespace}:revoked:{id_}") is is_affected)


class SharedKeysDown(NodeDown):
    """`NodeDown` for a node that also has the keys that all queues share."""

    shared_keys = len(SHARED)


class SlowFailover(NodeDown):
    """The primary falls silent, as when its host fails. Its replica takes over only at the end."""

    has_replicas = True

    @property
    def _replica(self):
        return self.cluster.nodes[PRIMARIES].redis

    def begin(self):
        written = self.node.redis.info("replication")["master_repl_offset"]
        wait_until(lambda: self._replica.info("replication")["master_repl_offset"] >= written)
        os.kill(self.node.server.pid, signal.SIGSTOP)

    def end(self):
        self._replica.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
        self.node.server.kill()


class HalfMovedSlot(NodeDown):
    """Half of the queue's keys have moved to another node."""

    def begin(self):
        self.cluster.begin_move(self.away, self.cluster.primaries[-1])

    def end(self):
        self.cluster.move_slot(self.away, self.cluster.primaries[-1])

    def affects(self, key):
        return key_slot(key.encode()) == key_slot(self.away.encode())


FAULTS = {
    "node_down": NodeDown,
    "shared_keys_down": SharedKeysDown,
    "slow_failover": SlowFailover,
    "half_moved_slot": HalfMovedSlot,
}
