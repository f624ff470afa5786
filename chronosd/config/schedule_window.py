"""A schedule's ``end`` and ``spread``: which occurrences get a task, and how long each task is delayed.

Neither is part of the schedule's id, so an edit of them keeps the schedule's state. Times are Unix seconds.
"""

import hashlib
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

_LIMIT = 10**14
"""A bound on the numbers that are read from Redis, where any program may write."""


class Window(NamedTuple):
    """The ``end`` and the ``spread`` of a schedule; None for an option that is not set."""

    end_at: int | None = None
    spread_ms: int | None = None

    def to_json(self) -> dict[str, int]:
        """Returns the fields that are set, for the schedule's JSON."""
        return {name: value for name, value in self._asdict().items() if value is not None}

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> Window:
        """Reads the window from a schedule's JSON, and ignores invalid values."""
        values = map(fields.get, cls._fields)
        return cls(*(value if type(value) is int and abs(value) < _LIMIT else None for value in values))

    def has_ended(self, at: float) -> bool:
        """Whether ``at`` is at or after the end, so that an occurrence at that time gets no task."""
        return self.end_at is not None and at >= self.end_at

    def until(self, now: float) -> int:
        """Returns the latest second up to ``now`` in which an occurrence gets a task."""
        return int(now) if self.end_at is None else min(int(now), self.end_at - 1)

    def before_end(self, occurrences: Iterable[int]) -> tuple[int, ...]:
        """Returns the occurrences that get a task."""
        return tuple(at for at in occurrences if not self.has_ended(at))

    def delay_ms(self, name: str) -> int:
        """Returns the delay of a schedule's tasks: the SHA-256 of its name, modulo the spread."""
        return int.from_bytes(hashlib.sha256(name.encode()).digest()) % (self.spread_ms or 1)


NO_WINDOW = Window()
