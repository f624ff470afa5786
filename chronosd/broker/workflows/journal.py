"""A note for operators that each sleep stores: the order of the task's calls, and since when it waits.

A hash keeps no order, and the score of a sleeping task tells only when it is due. No replay reads the note.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple, Self

import orjson

from chronosd.broker.tasks.steps import note_field

JOURNAL_NOTE: Final = note_field("journal")

MAX_CALLS: Final = 500
"""Each sleep writes the whole note, so it lists only the first calls."""


class Journal(NamedTuple):
    """The note as of the task's last sleep; empty if chronosd 0.5 or an earlier version has stored that."""

    calls: tuple[str, ...] = ()
    """The names of its steps and waits, in the order in which they were first called."""
    last: str = ""
    """The last call before that sleep."""
    since: float | None = None
    """Unix seconds: when it first slept after that call."""

    @classmethod
    def of(cls, stored: bytes | None) -> Self:
        """From the field of a task's hash; empty if that holds anything else."""
        try:
            note = orjson.loads(stored or b"")
            return cls(tuple(map(str, note["calls"])), str(note["last"]), float(note["since"]))
        except (ValueError, TypeError, KeyError):
            return cls()

    def fields_after(self, calls: Sequence[str], now: float) -> dict[str, bytes]:
        """What to store with the sleep of an attempt that has made these calls; nothing if none is new."""
        known = tuple(dict.fromkeys([*self.calls, *calls]))[:MAX_CALLS]
        if not calls or (known, calls[-1]) == (self.calls, self.last):
            return {}
        return {JOURNAL_NOTE: orjson.dumps(Journal(known, calls[-1], round(now, 3))._asdict()) + b"\n"}

    def waiting_since(self, names: Sequence[str]) -> float | None:
        """`since` for a task in these waits; None if an earlier version has continued the task meanwhile."""
        is_current = len(self.calls) == MAX_CALLS or any(name in self.calls for name in names)
        return self.since if is_current else None
