"""The description of a workload on default settings, and the record of an attempt's start or end."""

import struct
from dataclasses import dataclass

TIMEOUT_S = 10
EVENT = struct.Struct("qqdd?")
"""Task number, pid, start, end (0 in the record of a start), and whether the handler returned."""


@dataclass(frozen=True)
class Load:
    tasks: int
    limit_s: float
    """The run is stopped this long after its first task has started."""
    compute_every: int = 0
    """Every nth task computes; 0 is none. The others are of a second kind, which waits."""
    in_child: bool = False
    wait_s: float = 0
    wait_every: int = 1
    """Only every nth task of the waiting kind sleeps; the others are empty."""
    options: tuple[str, ...] = ()
    """Deviations from the defaults, as `name=value`: keys of chronos.yaml, or flags of Celery's worker."""
