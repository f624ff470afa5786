"""The memory that each worker has reserved for its tasks, in a file that all workers of a daemon map.

The file is in the runtime directory, so all pools and releases share it. A worker locks one row, and is its
only writer while it lives. The row of a killed worker remains, and tells the next worker which kinds were
running, even after a restart of the daemon.

The numbers are only hints: a wrong number may start a task early or late, but cannot lose the task.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
from collections.abc import Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from chronosd.ipc.costs import map_file, open_file
from chronosd.ipc.row_locks import try_lock, unlock

_ROWS = 512
_MAX_KINDS = 21
_PID = struct.Struct("q")
_ROW = struct.Struct(f"q10Q{2 * _MAX_KINDS}I")
"""The layout of a row: the process id, the numbers of a `Reservation`, and each kind's checksum and age."""
_UNUSED, _ENDED = 0, -1
"""The values that replace the process id in a row that was never used, or whose worker has ended."""


class Reservation(NamedTuple):
    """The memory that one worker uses and has reserved, as it publishes it to the other workers.

    Sizes are in bytes, and kinds are identified by `chronosd.ipc.costs.checksum`.
    """

    used: int = 0
    """The bytes in use by the worker and its child processes.

    The shared pages of a preloaded application are divided among the workers.
    """
    held: int = 0
    """The bytes of ``used`` that belong to the worker's running tasks."""
    pending: int = 0
    """The additional bytes that the worker's running tasks are expected to allocate."""
    measured_pending: int = 0
    """The part of ``pending`` that is based on measurements, rather than on guesses."""
    returning: int = 0
    """The bytes that are expected to become free when running tasks end.

    This is the part of ``held`` and ``measured_pending`` of the kinds that have not run longer than usual.
    """
    claim: int = 0
    """The bytes that all workers keep free for a kind that waits to start its first task in this worker."""
    claim_kind: int = 0
    claim_since_ms: int = 0
    """Since when the kind with the ``claim`` has been waiting, in monotonic milliseconds."""
    oom_kills: int = 0
    """How many processes the OOM killer had killed since the host started, when this row was written."""
    is_exhausted: bool = False
    """Whether nearly all memory for tasks was in use when the worker wrote this row."""
    kinds: Mapping[int, int] = MappingProxyType({})
    """For each running kind's checksum: the seconds since the kind began to run, or its last task ended."""


class Reservations:
    """The shared table of the workers' memory reservations, in a file in the runtime directory.

    Without a usable file, the worker is alone in a private table. A process may have only one instance at a
    time, because closing the file releases all of the process's locks on it.
    """

    def __init__(self, runtime: Path | None = None) -> None:
        self._map: mmap.mmap | bytearray = bytearray(_ROW.size)
        self._fd = -1
        self._own = 0
        self._pid = os.getpid()
        self._abandoned: dict[int, Reservation] = {}
        if runtime is not None:
            with contextlib.suppress(OSError):
                self._join(runtime / "reservations")

    def take_abandoned(self) -> list[Reservation]:
        """Returns the rows of workers that were killed while they ran tasks. Call it before any `publish`.

        This worker takes over one of these rows, so each killed worker is reported until it has a successor.
        """
        abandoned, self._abandoned = self._abandoned, {}
        for row in abandoned:
            if try_lock(self._fd, row):
                self._leave_row()
                self._own = row
                break
        return list(abandoned.values())

    def publish(self, reservation: Reservation) -> None:
        """Writes this worker's memory reservation to its row, with as many of its kinds as fit."""
        numbers = reservation[:-1]
        pairs = list(chain.from_iterable(islice(reservation.kinds.items(), _MAX_KINDS)))
        padding = [0] * (2 * _MAX_KINDS - len(pairs))
        _ROW.pack_into(self._map, self._own, self._pid, *numbers, *pairs, *padding)

    def others(self) -> list[Reservation]:
        """Returns the reservations of the other workers that are alive."""
        return [self._read(row) for row in self._used_rows() if row != self._own and self._is_alive(row)]

    def close(self) -> None:
        """Clears this worker's row and releases it."""
        if isinstance(self._map, mmap.mmap):
            self._leave_row()
            self._map.close()
            os.close(self._fd)
            self._map, self._own = bytearray(_ROW.size), 0

    def _join(self, path: Path) -> None:
        self._fd = open_file(path)
        try:
            self._map = map_file(self._fd, _ROWS * _ROW.size)
            self._own = self._lock_empty_row()
        except OSError:
            os.close(self._fd)
            self._map, self._abandoned = bytearray(_ROW.size), {}
            raise
        self.publish(Reservation())

    def _lock_empty_row(self) -> int:
        """Locks a free row and returns its offset, and records the rows that killed workers have abandoned.

        Raises OSError if every row is taken.
        """
        for row in self._used_rows():
            if try_lock(self._fd, row):
                _PID.pack_into(self._map, row, _ENDED)  # after a restart, another process may have the id
                if (reservation := self._read(row)).kinds:
                    self._abandoned[row] = reservation
                unlock(self._fd, row)
        for row in range(0, len(self._map), _ROW.size):
            if row not in self._abandoned and try_lock(self._fd, row):
                return row
        raise OSError("every row is taken")

    def _leave_row(self) -> None:
        self.publish(Reservation())
        _PID.pack_into(self._map, self._own, _ENDED)
        unlock(self._fd, self._own)

    def _used_rows(self) -> Iterator[int]:
        for row in range(0, len(self._map), _ROW.size):
            if _PID.unpack_from(self._map, row)[0] == _UNUSED:
                return
            yield row

    def _read(self, row: int) -> Reservation:
        cells = _ROW.unpack_from(self._map, row)
        numbers, pairs = cells[1 : -2 * _MAX_KINDS], cells[-2 * _MAX_KINDS :]
        kinds = {kind: age_s for kind, age_s in zip(pairs[::2], pairs[1::2], strict=True) if kind}
        return Reservation._make((*numbers, kinds))

    def _is_alive(self, row: int) -> bool:
        """Whether a row's worker is alive.

        Tests its process id, because testing the lock would release the GIL.
        """
        (pid,) = _PID.unpack_from(self._map, row)
        if pid <= 0:
            return False
        try:
            os.kill(pid, 0)
        except (OSError, OverflowError):
            _PID.pack_into(self._map, row, _ENDED)
            return False
        return True
