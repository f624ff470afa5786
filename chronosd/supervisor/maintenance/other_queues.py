"""Finds the queues of other daemons whose results may be deleted while the server is short of memory.

A daemon that is idle or stopped does not notice that its results leave no room for another daemon's tasks.
Any daemon may therefore delete them, unless the queue's own daemon has set ``janitor.max_completed``.
"""

import math
from collections.abc import Sequence

from chronosd.broker.admin.inspect import valid_names
from chronosd.broker.commands import Operation, redis_command, text
from chronosd.broker.keys import Namespace, QueueKeys
from chronosd.errors import BrokerError

_RENEW_S = 60.0


class OtherQueues:
    """The queues of a namespace that this daemon does not serve. Instants are monotonic.

    Args:
        has_own_limit: whether this daemon has ``janitor.max_completed``.
    """

    def __init__(self, namespace: Namespace, served: Sequence[QueueKeys], *, has_own_limit: bool) -> None:
        self._namespace = namespace
        self._served = {queue.name for queue in served}
        self._has_own_limit = has_own_limit
        self._publish_at = -math.inf if served else math.inf

    def publish_limit(self, now: float) -> Operation[None]:
        """Tells other daemons whether they may delete the results of this daemon's queues."""
        if now < self._publish_at:
            return
        self._publish_at = now + _RENEW_S  # after an error, and in case the server loses its data
        word = "SADD" if self._has_own_limit else "SREM"
        (reply,) = yield [redis_command(word, self._namespace.result_limits, *self._served)]
        if not (self._has_own_limit or isinstance(reply, BrokerError)):
            self._publish_at = math.inf

    def with_deletable_results(self) -> Operation[list[QueueKeys]]:
        """Returns the other queues that have no ``janitor.max_completed``; none if they cannot be read."""
        namespace = self._namespace
        replies = yield [
            redis_command("SMEMBERS", key) for key in (namespace.queues, namespace.result_limits)
        ]
        if any(isinstance(reply, BrokerError) for reply in replies):
            return []
        names, limited = (set(map(text, reply)) for reply in replies)
        return [namespace.queue(name) for name in valid_names(namespace, names - limited - self._served)]
