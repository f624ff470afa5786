"""Runs the attempts of one task in this process, as a worker would, but without waiting between them."""

import time

from chronosd import Task
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.handler import make_handler
from chronosd.handlers.outcome import Sleeping
from chronosd.testing.attempt import attempt, attempt_async


class Attempts:
    """Runs a handler's attempts, and keeps what they store in ``fields`` instead of Redis.

    With ``wakes_early``, a sleep may be shortened as in a real worker: see
    `chronosd.handlers.durable.early_wakes`.
    """

    is_lost, is_verified, may_replay, stopped_by = False, True, True, ""

    def __init__(self, func, timeout_s=600.0, wakes_early=False, client=None):
        self.client = client
        self.func, self.timeout_s, self.wakes_early = func, timeout_s, wakes_early
        self.fields = {}
        self.count = 0

    def store_from_thread(self, field, value):
        self.fields[field] = value

    async def store(self, field, value):
        self.fields[field] = value

    def store_changes(self, take, within_s):
        self.store_soon(take(), within_s)

    def store_soon(self, fields, within_s):
        self.fields.update(fields)

    def continue_as_clean_up(self):
        self.stopped_by = ""

    def one(self):
        return self._ended(attempt(make_handler("kind", self.func), b"null", self._next_task()))

    async def one_async(self):
        """Like `one`, but in the running event loop, where the handler's leftover branches keep running."""
        return self._ended(await attempt_async(make_handler("kind", self.func), b"null", self._next_task()))

    def _next_task(self):
        self.count += 1
        deadline_at = time.time() + self.timeout_s
        stored = Steps(self.fields, self)
        if self.wakes_early:
            stored.ledger.suspension.wakes.awake_until = time.monotonic() + self.timeout_s / 2
        return Task(
            "id",
            "kind",
            "default",
            None,
            self.count,
            deadline_at=deadline_at,
            stored=stored,
            client=self.client,
        )

    def _ended(self, outcome):
        self.fields |= getattr(outcome, "fields", {})
        return outcome

    def until_awake(self):
        """Runs attempts until one does not end in a sleep, and returns that outcome."""
        for _ in range(50):
            if not isinstance(outcome := self.one(), Sleeping):
                return outcome
        raise AssertionError("the handler sleeps for ever")
