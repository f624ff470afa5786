"""Stops the daemon, times attempts out and cancels programs, and checks that no work follows a clean-up.

Each program runs within a block whose clean-up after a cancellation is the step ``release``. The program's
seed decides whether it is cancelled at a random moment, in the retry after an `Outage`, or never.
"""

import ast
import random
import re
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any

from chronosd import Client, Inspector, State
from tests.support.apps.ledger import Ledger
from tests.support.differential import jobs
from tests.support.differential.cancelling import call_of, clean_up_calls, send_signals
from tests.support.differential.comparison import NEVER_ENDS, Disagreement
from tests.support.differential.programs import Program
from tests.support.waiting import LONG_S

_AT_ONCE = 10
_PROGRAMS_PER_STOP = 12
_OUTAGE = "outage"
_HOLDING = """
{async_}def program():
    from chronosd import Interrupted, RetryIn
    try:
        {await_}inner()
        {await_}task.step("last", act, "last")
    except Outage as error:
        raise RetryIn("1h", "outage") from error
    except (asyncio.CancelledError, Interrupted):
        {await_}task.step("release", act, "release")
        raise
"""
_FAILS_ONCE = re.compile(r"(failures=|act_after, begun, \S+ )1(?!, error=Outage)")
"""Matches the steps that fail only once, so that they can be made to fail on every call.

A retry after a timeout may call such a step again. If the step then succeeded, the program might reach an
endless wait.
"""
_MAY_FAIL = re.compile(r"failures=|fails=True|raise |act_after")


def leaves_branches_running(program: Program) -> bool:
    """Whether a cancellation of the handler misses some of its branches, as in any asyncio program."""
    return "asyncio.create_task(" in program.source


@dataclass(slots=True)
class _Run:
    program: Program
    ledger: Ledger
    task: Any
    cancels_in_retry: bool
    cancel_after: int | None
    """The number of effects after which the task is cancelled; None if no number of effects cancels it."""
    is_cancelled: bool = False
    was_in_retry: bool = False
    sent: set[str] = field(default_factory=set)

    @property
    def effects(self) -> list[str]:
        return [entry.note for entry in self.ledger.entries("effect")]


@dataclass(slots=True)
class Stops:
    """Runs programs in the queue ``default``, while it cancels them and restarts their daemon.

    ``restart`` must stop the daemon, and start it again.
    """

    client: Client
    inspector: Inspector
    directory: Path
    restart: Callable[[], None]

    def disagreements(self, programs: Iterable[Program]) -> list[Disagreement]:
        """Runs the programs to their ends, and then again after a bulk rerun of the dead letters."""
        runs: list[_Run] = []
        endless = self._finish(self._start_each(programs, runs))
        if not endless:
            self.inspector.run_all("default")
            endless = self._finish(iter(runs))
        found = [(run, [NEVER_ENDS] if run in endless else _faults(run)) for run in runs]
        return [Disagreement(run.program, [*faults, str(run.effects)]) for run, faults in found if faults]

    def _start_each(self, programs: Iterable[Program], runs: list[_Run]) -> Iterator[_Run]:
        for number, program in enumerate(programs, 1):
            if number % _PROGRAMS_PER_STOP == 0:
                self.restart()
            runs.append(self._start(program))
            yield runs[-1]

    def _start(self, program: Program) -> _Run:
        words = {"async_": "async ", "await_": "await "} if program.is_async else {"async_": "", "await_": ""}
        source = program.source.replace("def program()", "def inner()", 1) + _HOLDING.format(**words)
        source = _FAILS_ONCE.sub(r"\g<1>99", source)
        ledger = Ledger(self.directory / f"{program.seed}.ledger")
        handler = jobs.run_async_slowly if program.is_async else jobs.run_sync_slowly
        task = self.client.enqueue(handler.bind(str(ledger.path), source), max_retry=1000)
        cancel_after = random.randint(1, 10) if program.seed % 4 == 0 else None
        return _Run(replace(program, source=source), ledger, task, program.seed % 4 < 3, cancel_after)

    def _finish(self, waiting: Iterator[_Run]) -> list[_Run]:
        """Drives the runs to their ends, and returns those that are stuck.

        The running ones count as stuck once none has ended for `LONG_S`.
        """
        running, progressed_at = list[_Run](), time.monotonic()
        while running := [*running, *islice(waiting, _AT_ONCE - len(running))]:
            if time.monotonic() - progressed_at > LONG_S:
                break
            before, running = running, [run for run in running if self._advance(run)]
            progressed_at = time.monotonic() if len(running) < len(before) else progressed_at
            time.sleep(0.01)
        return running

    def _advance(self, run: _Run) -> bool:
        """Cancels or retries the task if due, and sends its signals. Returns False once it has ended."""
        status = self.client.status(run.task)
        if status.done:
            return False
        is_in_outage = status.state is State.RETRY and (status.error or "").startswith(_OUTAGE)
        is_time = run.cancel_after is not None and len(run.effects) >= run.cancel_after
        if not run.is_cancelled and (is_time or (is_in_outage and run.cancels_in_retry)):
            run.is_cancelled, run.was_in_retry = True, is_in_outage
            self.client.cancel(run.task)
        elif is_in_outage:
            self.inspector.run_tasks("default", [run.task.id])
        send_signals(self.client, run.task, run.ledger.entries(), run.sent)
        return True


def _faults(run: _Run) -> list[str]:
    effects = run.effects
    calls = [call_of(effect) for effect in effects]
    faults = [fault for block in _blocks(run.program) for fault in block.faults(effects)]
    if "release" in calls:
        late = set(calls[calls.index("release") :]) - clean_up_calls(run.program)
        faults += [f"{call} has followed the release" for call in sorted(late)]
        faults += [] if run.is_cancelled else ["it has released without a cancellation"]
    elif run.was_in_retry:
        faults.append("it was cancelled in a retry, and has not released")
    return faults


@dataclass(frozen=True, slots=True)
class _Block:
    """A ``try`` statement of a program, as the `call_of` names in its body and in its clean-up."""

    work: set[str]
    clean_up: set[str]
    loops: int
    """How many loops surround it."""

    def faults(self, effects: list[str]) -> Iterator[str]:
        undone: dict[tuple[str, ...], str] = {}
        for effect in effects:
            iteration = tuple(re.findall(r":(\d+)", effect.rpartition("/")[2])[: self.loops])
            if call_of(effect) in self.clean_up:
                undone.setdefault(iteration, effect)
            elif call_of(effect) in self.work and iteration in undone:
                yield f"{effect} has followed its clean-up {undone[iteration]}"


def _blocks(program: Program) -> Iterator[_Block]:
    """Yields a program's ``try`` statements, except those whose body can fail.

    After an error, work may rightly follow the clean-up, in a retry or a rerun.
    """
    any_clean_up = clean_up_calls(program)
    for node in ast.walk(ast.parse(program.source)):
        if not isinstance(node, ast.Try):
            continue
        body, clean_up = _source(node.body), _source([*node.handlers, *node.finalbody])
        if not _MAY_FAIL.search(body):
            names = _names(body) + _names(clean_up)
            indexes = [re.findall(r":\{(\w+)\}", name.rpartition("/")[2]) for name in names]
            loops = sum(len(set(variables)) == 1 for variables in zip(*indexes, strict=False))
            work = set(map(call_of, _names(body))) - any_clean_up
            yield _Block(work, set(map(call_of, _names(clean_up))), loops)


def _source(nodes: Iterable[ast.AST]) -> str:
    return "\n".join(map(ast.unparse, nodes))


def _names(source: str) -> list[str]:
    """The names of the steps, children and signals that have effects."""
    return re.findall(r"'((?:[^']*/)?(?:[sca]|queued)\d+[^']*)'", source)
