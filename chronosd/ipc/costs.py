"""A number for each kind, such as its CPU time, in a file that outlives workers, reloads and restarts.

A name's checksum selects a 64-bit cell, which holds that checksum and the number in millionths. The numbers
are only hints: the last writer wins, also between two names with the same cell.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import zlib
from pathlib import Path

_CELLS = 8192
_MAX_MILLIONTHS = 2**32 - 1


class Costs:
    """The table in a file, open until the process ends; in private memory if there is no usable file."""

    def __init__(self, path: Path | None = None) -> None:
        self._cells = memoryview(bytearray(_CELLS * 8)).cast("Q")
        if path is not None:
            with contextlib.suppress(OSError), open(open_file(path), "ab") as file:
                self._cells = memoryview(map_file(file.fileno(), _CELLS * 8)).cast("Q")

    def get(self, name: str, default: float) -> float:
        """The stored number."""
        wanted = checksum(name)
        cell = self._cells[wanted % _CELLS]
        return (cell & _MAX_MILLIONTHS) / 1e6 if cell >> 32 == wanted else default

    def set(self, name: str, number: float) -> None:
        """Stores a number from 0 to 4,294, for the workers that have yet to see the kind."""
        key = checksum(name)
        self._cells[key % _CELLS] = key << 32 | min(max(int(number * 1e6), 0), _MAX_MILLIONTHS)


def checksum(name: str) -> int:
    """Stands for a name in shared memory; 32 bits."""
    return zlib.crc32(name.encode(errors="replace"))


def open_file(path: Path) -> int:
    """Opens a file for `map_file`, and creates it if it is missing. Raises OSError."""
    return os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)


def map_file(fd: int, size: int) -> mmap.mmap:
    """Maps the first ``size`` bytes of a file, which is extended with zeros if necessary. Raises OSError."""
    with open(fd, "ab", closefd=False) as file:
        # Written, not merely sized: on a full disk a store into a hole would be SIGBUS.
        file.write(bytes(max(size - os.fstat(fd).st_size, 0)))
    return mmap.mmap(fd, size)
