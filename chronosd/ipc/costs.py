"""The CPU time that the tasks of each kind need, in a file that outlives workers, reloads and restarts.

A kind's checksum selects a 64-bit cell, which holds that checksum and the time in microseconds. The numbers
are only hints: the last writer wins, also between two kinds with the same cell.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import zlib
from pathlib import Path

from chronosd.ipc.board import Board

_CELLS = 8192
_MAX_US = 2**32 - 1


class Costs:
    """The table in a file, open until the process ends; in private memory if there is no usable file."""

    def __init__(self, path: Path | None = None) -> None:
        self._cells = memoryview(bytearray(_CELLS * 8)).cast("Q")
        if path is not None:
            with contextlib.suppress(OSError):
                self._cells = memoryview(_map(path)).cast("Q")

    @classmethod
    def of(cls, board: Board) -> Costs:
        """The table of a worker's daemon. It is in the runtime directory, above that of the board's run."""
        return cls(board.path and board.path.parent.with_name("costs"))

    def get(self, kind: str, default_s: float) -> float:
        """The stored cost in seconds."""
        checksum = _checksum(kind)
        cell = self._cells[checksum % _CELLS]
        return (cell & _MAX_US) / 1e6 if cell >> 32 == checksum else default_s

    def set(self, kind: str, cost_s: float) -> None:
        """Stores a cost for the workers that have yet to see the kind."""
        checksum = _checksum(kind)
        self._cells[checksum % _CELLS] = checksum << 32 | min(max(int(cost_s * 1e6), 0), _MAX_US)


def _checksum(kind: str) -> int:
    return zlib.crc32(kind.encode(errors="replace"))


def _map(path: Path) -> mmap.mmap:
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    with open(fd, "ab") as file:
        # Written, not merely sized: on a full disk a store into a hole would be SIGBUS.
        file.write(bytes(max(_CELLS * 8 - os.fstat(fd).st_size, 0)))
        file.flush()
        return mmap.mmap(fd, _CELLS * 8)
