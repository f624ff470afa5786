"""An executor on a real loop with a real board, without Redis."""

import asyncio
import time
from collections.abc import Callable
from typing import Any

from chronosd.broker.message import Message
from chronosd.handlers.loading.load import Handler, make_handler
from chronosd.handlers.outcome import Outcome
from chronosd.ipc.board import Board
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.run import Run

SLOTS = 16


class Rig:
    """An executor, with the runs that it has reported as ended (``ended``) or unstarted (``back``)."""

    def __init__(self, board: Board, limit: int = 4) -> None:
        self.board = board
        self.ended: list[tuple[Run, Outcome | None]] = []
        self.back: list[Run] = []
        self.said = asyncio.Event()
        self.executor = Executor(board, limit, self._finished, self._unstarted)
        self.executor.state = "state"
        self._rows = 0

    def _finished(self, run: Run, outcome: Outcome | None) -> None:
        self.ended.append((run, outcome))
        self.said.set()

    def _unstarted(self, run: Run) -> None:
        self.back.append(run)
        self.said.set()

    def run(self, func: Any, *, timeout: float = 60.0, payload: bytes = b'{"a":1}', **fields: Any) -> Run:
        handler = func if isinstance(func, Handler) else make_handler("k", func, timeout=timeout)
        row, self._rows = self._rows, self._rows + 1
        now_ns = time.monotonic_ns()
        self.board.claim(row, b"1-%d" % row, 0, now_ns)
        stored = fields.pop("stored", None)
        message = Message("id", "k", "q", payload, **{"retention": 60, **fields})
        run = Run(row, b"1-%d" % row, 0, message, handler, 0, now_ns, now_ns)
        run.stored = stored
        self.executor.start(run)
        return run

    async def until(self, condition: Callable[[], bool]) -> None:
        """Waits until ``condition`` holds, and checks it each time that the executor reports a run."""
        async with asyncio.timeout(20):
            while not condition():
                self.said.clear()
                await self.said.wait()

    async def outcome(self, awaited: Run) -> Outcome | None:
        await self.until(lambda: any(run is awaited for run, _ in self.ended))
        return next(outcome for run, outcome in self.ended if run is awaited)

    async def of(self, func: Any, **options: Any) -> Outcome | None:
        return await self.outcome(self.run(func, **options))
