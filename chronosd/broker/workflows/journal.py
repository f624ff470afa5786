"""A note for operators that each sleep stores: the task's calls, their children, and since when it waits.

A hash keeps no order, a child's result replaces its id, and the score of a sleeping task tells only when it
is due. No replay reads the note.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate, takewhile
from types import MappingProxyType
from typing import Final, NamedTuple, Self

import orjson

from chronosd.broker.tasks.steps import Wait, note_field

JOURNAL_NOTE: Final = note_field("journal")

MAX_BYTES: Final = 32 * 1024
"""Each sleep writes the whole note, and version 0.5 counts it towards its 512 KiB for the errors of steps."""

_CHILD_BYTES: Final = 40
"""The room for an id and its punctuation, which each call reserves."""

_MAX_WAITS: Final = 20


class Journal(NamedTuple):
    """The note as of the task's last sleep; empty if chronosd 0.5 or an earlier version has stored that."""

    calls: Mapping[str, str] = MappingProxyType({})
    """Its steps and waits in the order of their first calls: each name with its child's id, if any."""
    last: str = ""
    """The last call before that sleep."""
    since: float | None = None
    """Unix seconds: when it first slept after that call."""
    waits: tuple[str, ...] = ()
    """The names of all its waits, so that lua/read_waits.lua need not search; empty if there are many."""

    @classmethod
    def of(cls, stored: bytes | None) -> Self:
        """From the field of a task's hash; empty if that holds anything else."""
        try:
            note = orjson.loads(stored or b"")
            calls = {name: str(child) for name, child in note["calls"].items()}
            return cls(calls, str(note["last"]), float(note["since"]), tuple(note["waits"]))
        except (ValueError, TypeError, KeyError, AttributeError):
            return cls()

    def fields_after(self, calls: Sequence[str], waits: Mapping[str, Wait], now: float) -> dict[str, bytes]:
        """What to store with a sleep; nothing if the note would stay the same.

        Args:
            calls: the calls of the attempt.
            waits: those without a result, by name. The first is the one in which it sleeps.
        """
        if not calls:
            return {}
        children = {name: wait.child for name, wait in waits.items() if wait.child}
        known = dict.fromkeys([*self.calls, *calls], "") | {**self.calls, **children}
        sizes = accumulate(len(orjson.dumps(name)) + _CHILD_BYTES for name in known)
        fitting = takewhile(lambda size: size <= MAX_BYTES, sizes)
        listed = dict(call for call, _ in zip(known.items(), fitting, strict=False))
        since = self.since if calls[-1] == self.last else round(now, 3)
        journal = Journal(listed, calls[-1], since, tuple(waits) if len(waits) <= _MAX_WAITS else ())
        return {} if journal == self else {JOURNAL_NOTE: orjson.dumps(journal._asdict()) + b"\n"}

    def waiting_since(self, names: Sequence[str]) -> float | None:
        """`since` for a task in these waits; None if an earlier version has continued the task meanwhile."""
        return self.since if any(name == self.last or name in self.calls for name in names) else None
