"""Runs of one queue that have ended, until they become commands.

Workers and the settlement of dead workers both collect moves here, so that one place decides the order of the
commands, their size, and what happens to a message that cannot be written.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from chronosd.broker.commands import BATCH, Command, in_parts
from chronosd.broker.keys import Field, QueueKeys
from chronosd.broker.tasks.dead_letter import DeadLetters
from chronosd.broker.tasks.finish import (
    Archived,
    Completed,
    Discarded,
    Requeued,
    Retained,
    Retried,
    Transition,
    Undecodable,
    archive,
    archive_undecodable,
    complete,
    discard,
    requeue,
    retain,
    retry,
)
from chronosd.errors import MessageError

EndCommand = tuple[Command[Any], list[bytes]]
"""A command, and the entries whose runs it ends."""

_ORDER = (Requeued, Retained, Retried, Archived, Discarded, Undecodable)
"""Requeued before retried: what has crashed is to run again later than what has not."""


@dataclass(slots=True)
class Completions:
    """The moves of one queue, until :meth:`take` makes commands of them."""

    queue: QueueKeys
    dead_letters: DeadLetters | None = None
    """The task that follows a dead letter."""
    fetched: bool = True
    """The runs began with a fetch."""
    completed: list[tuple[bytes, str, str]] = field(default_factory=list)
    """The `Completed` moves. A plain tuple will do, and takes a tenth of the time to make."""
    moves: dict[type[Transition], list[Any]] = field(default_factory=dict)
    """All others, by their type."""

    def add(self, move: Transition) -> None:
        """Notes how a run ends."""
        if isinstance(move, Completed):
            self.completed.append(move)
        else:
            self.moves.setdefault(type(move), []).append(move)

    def take(self) -> list[EndCommand]:
        """Everything, as commands of at most 500 tasks; nothing is left here afterwards."""
        moves, self.moves = self.moves, {}
        completed, self.completed = self.completed, []
        made: list[EndCommand] = [
            (complete(self.queue, part, fetched=self.fetched), [entry for entry, _, _ in part])
            for part in in_parts(completed)
        ]
        for kind in _ORDER if moves else ():
            of_kind = moves.get(kind, [])
            for part in in_parts(of_kind, 1 if kind is Undecodable else BATCH):
                made += self._commands(kind, part)
        return made

    def _commands(self, kind: type[Transition], moves: Sequence[Any]) -> Iterator[EndCommand]:
        """One command, or several where a message cannot be written: its task alone is archived, with the
        message as it stands. All others would wait for it for ever."""
        try:
            yield self._command(kind, moves), [move.entry for move in moves]
        except MessageError as error:
            if len(moves) > 1:
                half = len(moves) // 2
                yield from self._commands(kind, moves[:half])
                yield from self._commands(kind, moves[half:])
            else:
                archived = _unwritable(moves[0], str(error))
                yield self._command(Archived, [archived]), [archived.entry]

    def _command(self, kind: type[Transition], moves: Sequence[Any]) -> Command[Any]:
        queue, fetched = self.queue, self.fetched
        if self.dead_letters is not None:
            moves = self.dead_letters.after(moves, queue)
        if kind is Requeued:
            return requeue(queue, moves)
        if kind is Discarded:
            return discard(queue, moves, fetched=fetched)
        if kind is Retried:
            return retry(queue, moves, fetched=fetched)
        if kind is Retained:
            return retain(queue, moves)
        if kind is Archived:
            return archive(queue, moves, fetched=fetched)
        (undecodable,) = moves
        return archive_undecodable(queue, *undecodable)

    def entries(self) -> Iterable[bytes]:
        """The entries of all moves."""
        others = [move.entry for moves in self.moves.values() for move in moves]
        return [entry for entry, _, _ in self.completed] + others

    def __len__(self) -> int:
        return len(self.completed) + sum(map(len, self.moves.values()))


def _unwritable(move: Retained | Retried | Archived, why: str) -> Archived:
    message = move.message
    assert message is not None  # there would have been nothing to write
    dead = move if isinstance(move, Archived) else Archived(move.entry, message.id, message)
    return replace(dead, message=None, kind=message.kind, fields={**dead.fields, Field.ERROR: why})
