"""Makes glibc's allocator return freed memory to the system. With another C library it does nothing.

glibc gives threads their own arenas, and keeps up to 64 MiB of free memory at the end of each, which
``malloc_trim`` does not release. With one arena it does. A fixed ``M_MMAP_THRESHOLD`` would return memory
too, but makes code with large temporary arrays several times slower.

Only a worker that owns its process may use this module.
"""

from __future__ import annotations

import os
import time

from chronosd.linux import libc

_M_ARENA_MAX = -8
_KEPT_BYTES = 16 << 20
"""At the end of the arena, between two trims; otherwise temporary arrays fault their pages in again and
again. glibc keeps twice the size of the largest mapped block that was freed."""
_INTERVAL_S = 4.0
_TRIMMING_SHARE = 0.005  # of a core


def use_one_arena() -> None:
    """Call it before threads start. It yields to the operator's own setting."""
    is_chosen = "MALLOC_ARENA_MAX" in os.environ or "malloc.arena_max" in os.environ.get("GLIBC_TUNABLES", "")
    if not is_chosen and hasattr(libc(), "malloc_trim"):
        libc().mallopt(_M_ARENA_MAX, 1)
        bytes(_KEPT_BYTES // 2)  # allocated and freed at once


def trim() -> None:
    """Releases the free blocks. Tasks then have to fault those pages in again."""
    if hasattr(libc(), "malloc_trim"):
        libc().malloc_trim(0)


class PeriodicTrim:
    """Trims every few seconds, if tasks have ended since the last time."""

    def __init__(self) -> None:
        self._due_at = time.monotonic() + _INTERVAL_S
        self._ended = 0

    def __call__(self, ended: int) -> None:
        """``ended`` is how many tasks have ended in this process."""
        if ended != self._ended and time.monotonic() >= self._due_at:
            began_s = time.thread_time()
            trim()
            cost_s = time.thread_time() - began_s
            self._ended, self._due_at = ended, time.monotonic() + max(_INTERVAL_S, cost_s / _TRIMMING_SHARE)
