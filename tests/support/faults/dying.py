"""Workers that die between two stores to their boards."""

from collections.abc import Callable
from typing import Any

from chronosd.ipc.board import Board


class DeadError(Exception):
    """Raised in place of a worker's death."""


class DyingCells:
    """Wraps a board's cells. It allows ``stores`` stores, and calls ``die`` before the next one."""

    def __init__(self, cells: memoryview[int], stores: int, die: Callable[[], object]) -> None:
        self._cells = cells
        self._left = stores
        self._die = die

    def __getitem__(self, index: Any) -> Any:
        return self._cells[index]

    def __setitem__(self, index: Any, value: Any) -> None:
        if not self._left:
            self._die()
        self._left -= 1
        self._cells[index] = value


def dies_in(board: Board, stores: int, do: Callable[[], object]) -> bool:
    """Calls ``do``, which writes to the board, and aborts it after ``stores`` stores.

    Returns whether it was aborted; False if it needed no further store. The writes of a `Tally` are not
    counted, because it has its own reference to the cells.
    """

    def die() -> None:
        raise DeadError

    cells = board.cells
    board.cells = DyingCells(cells, stores, die)  # type: ignore[assignment]
    try:
        do()
    except DeadError:
        return True
    finally:
        board.cells = cells
    return False
