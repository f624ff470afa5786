"""Notes on the board which async handler has the event loop."""

from __future__ import annotations

import types
from collections.abc import Generator
from typing import Any

from chronosd.ipc.board import Cell

_CURRENT = int(Cell.CURRENT)


@types.coroutine
def stepped(coroutine: Any, cells: memoryview[int], mark: int) -> Generator[Any, Any, Any]:
    """Awaits a coroutine, and notes on the board which task has the event loop whenever the coroutine runs.

    That is how the supervisor knows which task blocks the loop or crashed the process. The last note stays
    until the caller has made an outcome of what the coroutine returned or raised.
    """
    resume, value = coroutine.send, None
    while True:
        cells[_CURRENT] = mark
        try:
            awaited = resume(value)
        except StopIteration as end:
            return end.value
        finally:
            value = None  # an exception and this frame would keep each other alive
        cells[_CURRENT] = 0
        try:
            resume, value = coroutine.send, (yield awaited)
        except BaseException as error:
            # without this frame, which would stand behind the handler's in the task's stack
            inner = error.__traceback__.tb_next if error.__traceback__ else None
            resume, value = coroutine.throw, error.with_traceback(inner)
