"""Runs programs in chronosd and with blocking waits, and describes how the two differ."""

import random
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import combinations, islice
from pathlib import Path
from typing import Any

from chronosd import Client, SignalTooLate, State
from tests.support.apps.ledger import Entry, Ledger
from tests.support.differential import jobs
from tests.support.differential.blocking import run_blocking
from tests.support.differential.programs import Program, are_concurrent
from tests.support.differential.world import answer, answers
from tests.support.waiting import LONG_S

NEVER_ENDS = "never ends"

_AT_ONCE = 24
_POLL_S = 0.02
_MAX_SHOWN = 3


@dataclass(frozen=True, slots=True)
class Behaviour:
    """The calls of step functions and children in their order, and how the program has ended."""

    effects: list[str]
    end: str


@dataclass(frozen=True, slots=True)
class Disagreement:
    program: Program
    differences: list[str]

    def __str__(self) -> str:
        return "\n".join([f"seed {self.program.seed}:", *self.differences, "", self.program.source])


def blocking_behaviour(program: Program, ledger: Path) -> Behaviour:
    result = run_blocking(program, ledger)
    entries = Ledger(ledger).entries()
    return Behaviour(_effects(entries, killed=()), _error(entries) or f"returns {result}")


def differences(expected: Behaviour, actual: Behaviour) -> list[str]:
    """Describes how the actual behaviour differs from the expected one; empty if they agree.

    The effects of concurrent branches may come in any order.
    """
    found = []
    if expected.end != actual.end:
        found += [f"expected: {expected.end}", f"actual:   {actual.end}"]
    return found + name_differences(expected.effects, actual.effects)


def name_differences(expected: list[str], actual: list[str]) -> list[str]:
    """Describes the names that are missing, extra, or in the wrong order although they are not concurrent."""
    found = []
    wanted, done = Counter(expected), Counter(actual)
    if wanted != done:
        found.append(f"missing: {[*(wanted - done).elements()]}, extra: {[*(done - wanted).elements()]}")
    common = [name for name in expected if name in done]
    for first, second in combinations(common, 2):
        if actual.index(first) > actual.index(second) and not are_concurrent(first, second):
            return [*found, f"{second} came before {first}"]
    return found


def report(disagreements: Sequence[Disagreement]) -> str:
    """Returns a failure message that lists all disagreeing seeds, and shows the shortest programs."""
    seeds = sorted(disagreement.program.seed for disagreement in disagreements)
    shortest = sorted(disagreements, key=lambda disagreement: len(disagreement.program.source))
    return "\n\n".join([f"the programs with these seeds differ: {seeds}", *map(str, shortest[:_MAX_SHOWN])])


@dataclass(slots=True)
class Run:
    program: Program
    ledger: Ledger
    task: Any
    sent: set[str] = field(default_factory=set)
    unsent: list[tuple[str, str]] = field(default_factory=list)
    """The names and values of the signal messages that are still to be sent."""
    is_cancelled: bool = False


@dataclass(slots=True)
class Comparison:
    """Runs programs in chronosd and with blocking waits, and finds those that behave differently.

    Something must execute the tasks of ``client``. This class sends the signals that the programs ask for.
    """

    client: Client
    directory: Path
    queue: str = "default"
    child_queue: str = "default"
    max_retry: int = 0
    """The tasks' ``max_retry``. Each kill uses up a retry, but a program's own error is never retried."""
    killed: set[int] = field(default_factory=set)
    """The pids of killed workers. A call that was in flight in one of them may be repeated."""
    after_program: Callable[[int], None] = lambda ended: None
    """A callback after each program, which gets the number of programs that have ended."""
    has_keys: bool = False
    """Whether each task has a key of its own, so that its 429 holds no other task."""
    patience_s: float = LONG_S
    """If no program ends for this long, the running ones count as endless, and no more are started."""

    def disagreements(self, programs: Iterable[Program]) -> list[Disagreement]:
        found = []
        for ended, (run, actual) in enumerate(self._behaviours(programs), 1):
            self.after_program(ended)
            if different := self._differences(run, actual):
                found.append(Disagreement(run.program, different))
        return found

    def behaviours(self, programs: Iterable[Program]) -> dict[Program, Behaviour]:
        """Runs programs in chronosd only."""
        return {run.program: behaviour for run, behaviour in self._behaviours(programs)}

    def pause(self) -> None:
        """Lets time pass between two looks at the tasks."""
        time.sleep(_POLL_S)

    def _differences(self, run: Run, actual: Behaviour) -> list[str]:
        return differences(blocking_behaviour(run.program, run.ledger.path.with_suffix(".blocking")), actual)

    def _behaviours(self, programs: Iterable[Program]) -> Iterable[tuple[Run, Behaviour]]:
        waiting, running, progressed_at = iter(programs), list[Run](), time.monotonic()
        while running := [*running, *map(self._start, islice(waiting, _AT_ONCE - len(running)))]:
            is_stuck = time.monotonic() - progressed_at > self.patience_s
            for run in [*running]:
                if end := self._advance(run) or (is_stuck and NEVER_ENDS):
                    running.remove(run)
                    yield run, self._behaviour(run.ledger.entries(), end)
                    progressed_at = time.monotonic()
            if is_stuck:
                return
            self.pause()

    def _behaviour(self, entries: list[Entry], end: str) -> Behaviour:
        """Builds a program's `Behaviour` from its ledger entries, and from how its task has ended."""
        if end != NEVER_ENDS and (own := self._until_killed_error(entries)):
            entries, end = own, _error(own)
        return Behaviour(_effects(entries, self.killed), end)

    def _until_killed_error(self, entries: list[Entry]) -> list[Entry]:
        """Returns the entries up to an error that the program has raised in a killed worker, if any.

        That error counts as the end. The retry, which calls the failed step again, is ignored.
        """
        for index, entry in enumerate(entries):
            if entry.what == "ended" and entry.note and entry.pid in self.killed:
                return entries[: index + 1]
        return []

    def _start(self, program: Program) -> Run:
        ledger = Ledger(self.directory / f"{program.seed}.ledger")
        handler = jobs.run_async if program.is_async else jobs.run_sync
        call = handler.bind(str(ledger.path), program.source, self.child_queue)
        key = str(program.seed) if self.has_keys else None
        task = self.client.enqueue(call, queue=self.queue, max_retry=self.max_retry, key=key)
        return Run(program, ledger, task)

    def _advance(self, run: Run) -> str:
        """Returns how the task has ended. If it has not, this may send a signal, and returns ""."""
        status = self.client.status(run.task)
        if status.state is State.COMPLETED:
            return f"returns {self.client.result(run.task)}"
        if status.done:
            return _error(run.ledger.entries()) or f"is archived: {status.error}"
        if status.state is State.RETRY or random.random() < 0.1:  # some signals arrive during an attempt
            self._send_signal(run)
        return ""

    def _send_signal(self, run: Run) -> None:
        """Sends a few values of a signal that the program has asked for.

        Signals are sent one at a time, so that a task which fails to wake for one of its waits never ends. A
        cancelled program gets all at once, because it may have left a wait for good.
        """
        entries = run.ledger.entries()
        received = {entry.note for entry in entries if entry.what == "received"}
        asked = {note.removesuffix("?#1") for note in received if note.endswith("?#1")}
        single = [name for name in run.sent if "queued" not in name]  # a loop may wait for others in between
        is_answered = received.issuperset(map(answer, single)) and not run.unsent
        if asked - run.sent and (is_answered or run.is_cancelled):
            name = random.choice([*asked - run.sent])
            run.sent.add(name)
            run.unsent += [(name, value) for value in answers(name)]
        for _ in range(random.randint(1, 2)):
            if run.unsent:
                name, value = run.unsent[0]
                try:
                    self.client.signal(run.task, name, value, append="queued" in name)
                    del run.unsent[0]
                except SignalTooLate:  # after a cancellation, the task may yet be resumed
                    run.unsent.sort(key=lambda message, late=name: message[0] == late)


def _error(entries: list[Entry]) -> str:
    errors = [entry.note for entry in entries if entry.what == "ended"]
    return f"raises {errors[-1]}" if errors and errors[-1] else ""


def _effects(entries: list[Entry], killed: Collection[int]) -> list[str]:
    """Returns the names of a ledger's effects, without the calls that were lost in a kill.

    A call was lost if its worker was killed, and another worker has repeated it with the same task and call
    number.
    """
    calls = [entry for entry in entries if entry.what == "effect"]

    def was_lost(index: int, call: Entry) -> bool:
        repeats = (later for later in calls[index + 1 :] if (later.id, later.note) == (call.id, call.note))
        return call.pid in killed and next(repeats, call).pid != call.pid

    return [call.note for index, call in enumerate(calls) if not was_lost(index, call)]
