"""Compares the output of disturbed programs with that of an uninterrupted run."""

import random
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from chronosd import Inspector, ResultTimeout, State, Stream, TaskFailed, TaskNotResumable
from chronosd.inspector import Cancellation
from tests.support.apps.ledger import Entry, Ledger
from tests.support.differential.cancelling import may_hang
from tests.support.differential.comparison import (
    NEVER_ENDS,
    Behaviour,
    Comparison,
    Run,
    blocking_behaviour,
    name_differences,
)
from tests.support.differential.programs import Program
from tests.support.waiting import LONG_S


def last_calls(pieces: Iterable[str]) -> list[str]:
    """Removes the pieces ``NAME#CALL.PIECE`` of each step's earlier calls, as the manual promises."""
    parts = [(piece, *piece.partition("#")[::2]) for piece in pieces]
    last = {name: suffix.partition(".")[0] for _, name, suffix in parts}
    return [piece for piece, name, suffix in parts if suffix.partition(".")[0] == last[name]]


def forgotten_calls(entries: Iterable[Entry]) -> list[str]:
    """Lists the failed calls ``NAME#CALL`` whose errors a later attempt has not replayed.

    After a 429 or a kill, such a step is called again, and may succeed. The uninterrupted run must skip these
    calls to take the same course.
    """
    replayed: dict[str, set[int]] = {}
    in_attempt: dict[str, set[int]] = {}
    for entry in entries:
        name, _, number = entry.note.partition("#")
        if entry.what == "begun":
            in_attempt = {}
        elif entry.what == "received" and number:
            replayed[name] = in_attempt.setdefault(name, set())
            replayed[name].add(int(number))
    return [f"{name}#{n}" for name, kept in replayed.items() for n in range(1, max(kept)) if n not in kept]


@dataclass(slots=True)
class _Reader:
    """Follows a task from its start."""

    stream: Stream[str] = field(init=False)
    pieces: list[str] = field(default_factory=list)

    def read(self) -> None:
        with suppress(ResultTimeout, TaskFailed):
            for piece in self.stream:
                self.pieces.append(piece)


@dataclass(slots=True, kw_only=True)
class OutputComparison(Comparison):
    """A `Comparison` of the output of programs that emit. It cancels one in four, and then resumes them.

    A cancellation may change a program's course, as when a child fails with it. The output of such a program
    is compared only if the program returns what it returns without the cancellation.
    """

    inspector: Inspector
    has_keys: bool = True
    compared: int = 0
    """The number of programs whose output was compared."""
    _readers: dict[str, _Reader] = field(default_factory=dict)
    _resumed: set[str] = field(default_factory=set)

    def _start(self, program: Program) -> Run:
        run = super()._start(program)
        reader = self._readers[run.task.id] = _Reader()
        reader.stream = self.client.stream(run.task, timeout="1ms", on_restart=reader.pieces.clear)
        return run

    def _advance(self, run: Run) -> str:
        task_id, reader = run.task.id, self._readers[run.task.id]
        if random.random() < 0.3:
            reader.read()
        may_cancel = run.program.seed % 4 == 0 and not may_hang(run.program) and not run.is_cancelled
        if may_cancel and reader.pieces and random.random() < 0.3:
            run.is_cancelled = True
            if self.client.cancel(run.task) is Cancellation.REMOVED:
                return "is deleted"
        end = super()._advance(run)
        is_stopped = run.is_cancelled and task_id not in self._resumed
        if end and is_stopped and self.client.status(run.task).state is State.ARCHIVED:
            self._resumed.add(task_id)
            with suppress(TaskNotResumable):  # it has cleaned up
                self.inspector.run_task(task_id, self.queue)
                return ""
        return end

    def _differences(self, run: Run, actual: Behaviour) -> list[str]:
        ledger, reader = run.ledger.path.with_suffix(".blocking"), self._readers.pop(run.task.id)
        entries = run.ledger.entries()
        with closing(Ledger(ledger)) as course:
            for call in forgotten_calls(self._until_killed_error(entries) or entries):
                course.write("received", "blocking", note=call)
        expected = blocking_behaviour(run.program, ledger)
        if actual.end != expected.end:
            may_differ = run.is_cancelled and actual.end != NEVER_ENDS
            return [] if may_differ else [f"expected: {expected.end}", f"actual:   {actual.end}"]
        if not actual.end.startswith("returns"):
            return []
        self.compared += 1
        pieces = list(self.client.stream(run.task, timeout=LONG_S))
        found = name_differences(last_calls(one.note for one in Ledger(ledger).entries("piece")), pieces)
        reader.read()
        if reader.pieces != pieces:
            found.append(f"a reader from the start has {reader.pieces}")
        return found and [*found, f"output: {pieces}", f"cancelled: {run.is_cancelled}"]
