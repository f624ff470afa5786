"""The supervisor's connection to Redis, and its attempts to reconnect after an outage.

This class waits for the server, which a supervisor in a thread may do. The daemon must not, and uses the
subclass in :mod:`~chronosd.supervisor.maintenance.redis_probe`.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable

from chronosd.broker.commands import redis_command
from chronosd.broker.connection.credentials import Password
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.config.passwords import mask
from chronosd.errors import BrokerError, ChronosError
from chronosd.log import get_logger
from chronosd.supervisor.backoff import Backoff

log = get_logger("chronosd.supervisor")

_CALL_LIMIT_S = 10.0
"""Long, because a thread may have to wait for the interpreter lock several times in one call."""
_CHECK_AGAIN_S = 0.02


class RedisConnection:
    """Holds the connection while there is one, and tries to reach Redis while there is none. Instants are
    monotonic.

    Args:
        can_answer: whether to try at all; an embedded server that is being started would only refuse.
    """

    def __init__(
        self, url: str, password: Password, *, can_answer: Callable[[], bool] = lambda: True
    ) -> None:
        self._url = url
        self._can_answer = can_answer
        self._password = password
        self._probe_at = 0.0
        self._backoff = Backoff(0.05, 0.5)
        self.runner: SyncRunner | None = None
        """None while Redis is away."""
        self.away_since: float | None = time.monotonic()
        """None once a connection has proved to work."""
        self.is_new = False
        """Set with every new runner; the supervisor's loop resets it."""
        self.error = ""
        """Why Redis is away, in one line."""
        self._logged_errors: deque[str] = deque(maxlen=16)
        """The errors of this outage. They can alternate: a server at ``maxclients`` sends an error, but may
        close the connection before that is read."""

    @property
    def due_at(self) -> float:
        """The next instant at which :meth:`tick` has something to do."""
        return self._probe_at if self.runner is None else float("inf")

    @property
    def server(self) -> str:
        """The address of the server; empty while Redis is away, and for a cluster."""
        runner = self.runner
        return "" if runner is None or runner.target.is_cluster else runner.target.label

    def tick(self, now: float) -> None:
        """Tries to connect, if that is due."""
        if self.runner is None and now >= self._probe_at:
            if self._can_answer():
                self._try_to_connect(now)
            else:
                self._probe_at = now + _CHECK_AGAIN_S

    def _try_to_connect(self, now: float) -> None:
        runner = sync_runner(
            self._url, self._password, timeout_s=_CALL_LIMIT_S, client_name="chronosd-supervisor"
        )
        try:
            runner.run(redis_command("PING"))
        except ChronosError as error:
            runner.close()
            self._failed(str(error), time.monotonic())
        else:
            self.runner, self.is_new = runner, True

    def _failed(self, error: str, now: float) -> None:
        if error not in self._logged_errors:
            self._logged_errors.append(error)
            log.warning("redis unavailable", url=mask(self._url, is_url=True), error=error)
        self.error = error
        self._probe_at = now + self._backoff.after_failure()

    def lost(self, error: BrokerError, now: float) -> None:
        """A call has failed, and another one needs a new connection."""
        if self.runner is not None:
            self.runner.close()
            self.runner = None
            if self.away_since is None:
                self.away_since = now
        self._failed(str(error), now)

    def proved(self, now: float) -> None:
        """The connection works: the next outage begins with short delays again. Until then each loss makes
        them longer, because a server that has become a replica accepts connections and refuses writes."""
        if self.away_since is not None:
            url, away_s = mask(self._url, is_url=True), round(now - self.away_since, 3)
            log.info("redis reached", url=url, server=self.server, after_s=away_s)
        self.away_since, self.error, self._backoff.failures = None, "", 0
        self._logged_errors.clear()

    def close(self) -> None:
        """Closes the connection."""
        if self.runner is not None:
            self.runner.close()
            self.runner = None
