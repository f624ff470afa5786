"""Cancels programs at random moments, and checks that only their clean-up runs afterwards."""

import ast
import random
import re
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import orjson

from chronosd import Client, Inspector, State, TaskNotFound
from chronosd.broker.tasks.steps import ASLEEP_NOTE, FORGOTTEN
from tests.support.apps.ledger import Entry, Ledger
from tests.support.differential import jobs
from tests.support.differential.comparison import NEVER_ENDS, Disagreement
from tests.support.differential.programs import Program
from tests.support.differential.world import answers
from tests.support.waiting import LONG_S, wait_until

_RELEASE = "release#1"
_HOLDING = """
{async_}def program():
    try:
        {await_}inner()
        {await_}task.step("last", act, "last")
    except Outage:
        raise
    except BaseException:
        {await_}task.step("release", act, "release")
        raise
"""


def may_hang(program: Program) -> bool:
    """Whether a program may hang after a cancellation.

    One branch might swallow the cancellation, and then wait for an event that a cancelled branch will never
    set.
    """
    return "ready" in program.source and any(word in program.source for word in ("finally", "BaseException"))


def holding(program: Program) -> Program:
    """Wraps a program in a ``try`` block whose clean-up is the step ``release``."""
    words = {"async_": "async ", "await_": "await "} if program.is_async else {"async_": "", "await_": ""}
    source = program.source.replace("def program()", "def inner()", 1) + _HOLDING.format(**words)
    return replace(program, source=source)


@dataclass(slots=True)
class _Run:
    program: Program
    ledger: Path
    task: Any
    cancel_after: int
    """The number of ledger entries after which the task may be cancelled."""
    is_cancelled: bool = False
    was_waiting: bool = False
    """Whether the task was asleep, or replaying its steps, when it was cancelled."""
    sent: set[str] = field(default_factory=set)

    def entries(self) -> list[Entry]:
        return Ledger(self.ledger).entries()

    def note(self, what: str) -> None:
        with closing(Ledger(self.ledger)) as ledger:
            ledger.write(what, self.task.id)


class Cancellations:
    """Runs programs together in the queue ``default``, and cancels each once."""

    def __init__(self, client: Client, inspector: Inspector, redis: Any, directory: Path) -> None:
        self._client, self._inspector, self._redis, self._directory = client, inspector, redis, directory
        self._runs: list[_Run] = []
        self._failed: set[str] = set()
        self._endless: set[str] = set()

    @property
    def waiting_count(self) -> int:
        """How many programs were cancelled in a wait or a replay."""
        return sum(run.was_waiting for run in self._runs)

    def run(self, programs: Iterable[Program]) -> None:
        """Runs the programs until all have ended, or until `LONG_S` passes without any of them ending."""
        self._runs = [*map(self._start, programs)]
        running, progressed_at = self._runs, time.monotonic()
        while running and time.monotonic() - progressed_at < LONG_S:
            before, running = running, [run for run in running if self._advance(run)]
            progressed_at = time.monotonic() if len(running) < len(before) else progressed_at
            time.sleep(0.01)
        self._endless = {run.task.id for run in running}

    def _start(self, program: Program) -> _Run:
        ledger = self._directory / f"{program.seed}.ledger"
        handler = jobs.run_async if program.is_async else jobs.run_sync
        task = self._client.enqueue(handler.bind(str(ledger), program.source, "default"), max_retry=0)
        return _Run(program, ledger, task, random.randint(1, 12))

    def _advance(self, run: _Run) -> bool:
        """Cancels the task if that is due, and sends it its signals. Returns False once it has ended."""
        state, entries = self._client.status(run.task).state, run.entries()
        if state in (None, State.COMPLETED, State.ARCHIVED):
            return False
        is_time = len(entries) >= run.cancel_after and (state is not State.ACTIVE or random.random() < 0.3)
        if is_time and not run.is_cancelled:
            self._cancel(run)
        send_signals(self._client, run.task, entries, run.sent)
        return True

    def _cancel(self, run: _Run) -> None:
        self._client.cancel(run.task)
        run.is_cancelled = True
        note, mark = self._redis.hmget(self._key(run), ASLEEP_NOTE, "cancel")
        run.was_waiting = mark is not None and _has_ended_attempt(note)
        run.note("cancelled")

    def _key(self, run: _Run) -> str:
        return self._client.core.namespace.queue("default").task(run.task.id)

    def rerun_all(self) -> None:
        """Reruns all dead letters in bulk, and waits until the queue is idle.

        Only failed children and failed clean-ups may then have new effects.
        """
        wait_until(self._is_idle, what="the end of all children")
        pages = [self._inspector.list_tasks("default", State.ARCHIVED)]
        while pages[-1].next:
            pages.append(self._inspector.list_tasks("default", State.ARCHIVED, pages[-1].next))
        dead = [task for page in pages for task in page.tasks]
        self._failed = {task.id for task in dead if (task.error or task.last_err) != "cancelled"}
        for run in self._runs:
            run.note("rerun")
        self._inspector.run_all("default")
        wait_until(self._is_idle, what="the reruns")

    def _is_idle(self) -> bool:
        (stats,) = self._inspector.stats_of(["default"])
        return not (stats.pending or stats.active)

    def disagreements(self) -> list[Disagreement]:
        found = [(run.program, self._faults(run)) for run in self._runs]
        return [Disagreement(program, faults) for program, faults in found if faults]

    def _faults(self, run: _Run) -> list[str]:
        if run.task.id in self._endless:
            return [NEVER_ENDS]
        if not run.was_waiting:
            return []
        entries, in_clean_up = run.entries(), clean_up_calls(run.program)
        has_failed = run.task.id in self._failed  # in its clean-up, which the rerun continues
        repeated = _effects_after(entries, "rerun")
        rerun = [entry for entry in repeated if entry.id not in self._failed and not has_failed]
        effects = [entry for entry in entries if entry.what == "effect" and entry not in repeated]
        own = [entry for entry in _effects_after(entries, "cancelled") if entry.id == run.task.id]
        notes = [entry.note for entry in effects]
        late = effects[notes.index(_RELEASE) + 1 :] if _RELEASE in notes else []
        faults = [f"{entry.note} has run in the bulk rerun" for entry in rerun]
        faults += [
            f"{entry.note} is no clean-up" for entry in own + late if call_of(entry.note) not in in_clean_up
        ]
        faults += [f"{note} is repeated" for note, n in Counter(entry.note for entry in own).items() if n > 1]
        if '"release"' in run.program.source and notes.count(_RELEASE) != 1:
            faults.append(f"released {notes.count(_RELEASE)} times")
        if (mark := self._redis.hget(self._key(run), "cancel")) != b"0-0" and not has_failed:
            faults.append(f"its field `cancel` is {mark}")
        return faults and [
            *faults,
            str([(entry.what, entry.note) for entry in entries if entry.what != "received"]),
        ]


def _has_ended_attempt(note: bytes | None) -> bool:
    """Whether the task's ``ASLEEP_NOTE`` was stored at the end of an attempt, and not during one.

    Only a note from the end of an attempt has the key ``refused`` or ``failed``. A running task can also
    store a note: before a step, or just after it was cancelled in a step. Such a task may swallow the
    cancellation and continue.
    """
    return not {"refused", "failed"}.isdisjoint(orjson.loads(note or FORGOTTEN))


def send_signals(client: Client, task: Any, entries: list[Entry], sent: set[str]) -> None:
    """Sends the signals that a program has asked for, and adds their names to ``sent``."""
    asked = {entry.note[:-3] for entry in entries if entry.what == "received" and entry.note.endswith("?#1")}
    for name in asked - sent:
        sent.add(name)
        with suppress(TaskNotFound):
            for value in answers(name):
                client.signal(task, name, value, append="queued" in name)


def _effects_after(entries: list[Entry], what: str) -> list[Entry]:
    start = next((index for index, entry in enumerate(entries) if entry.what == what), len(entries))
    return [entry for entry in entries[start:] if entry.what == "effect"]


def call_of(name: str) -> str:
    """Strips the branch, loop indexes and call number from a name: ``g1.0/s7:1#2`` becomes ``s7``."""
    return re.split(r"[:#?]", name.rpartition("/")[2])[0]


def clean_up_calls(program: Program) -> set[str]:
    """Returns the `call_of` names of the calls within a program's ``except`` and ``finally`` blocks."""
    blocks = [node for node in ast.walk(ast.parse(program.source)) if isinstance(node, ast.Try)]
    sources = [ast.unparse(node) for block in blocks for node in (*block.handlers, *block.finalbody)]
    return {call_of(name) for source in sources for name in re.findall(r"'([^']*)'", source)}
