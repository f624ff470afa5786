"""The description of a workload on default settings, and the record of an attempt's start or end."""

import struct
from dataclasses import dataclass

EVENT = struct.Struct("qqdd?")
"""Task number, pid, start, end (0 in the record of a start), and whether the handler returned."""


@dataclass(frozen=True)
class Load:
    tasks: int
    limit_s: float
    """The run is stopped this long after its first task has started."""
    timeout_s: int = 10
    compute_every: int = 0
    """Every nth task computes; 0 is none. The others are of a second kind, which waits."""
    in_child: bool = False
    memory_mib: int = 40
    makes_thumbnail: bool = False
    """The computation is that of Pillow for a JPEG of 6 megapixels."""
    blas_threads: int | None = None
    """The computation is an SVD by NumPy with this many threads; 0 is its default."""
    uses_pandas: bool = False
    """The computation derives columns of 200,000 rows, and filters, joins and groups them."""
    uses_arrays: bool = False
    """The computation is NumPy arithmetic with temporary arrays of 2 MB."""
    request_s: float = 0
    """Each task first sends a request with `requests` to a local server, which answers after this time."""
    wait_s: float = 0
    wait_every: int = 1
    """Only every nth task of the waiting kind sleeps; the others are empty."""
    held_mib: int = 0
    """The memory that a task holds while it sleeps."""
    daemons: int = 1
    options: tuple[str, ...] = ()
    """Deviations from the defaults, as `name=value`: keys of chronos.yaml, or flags of Celery's worker."""
    url: str = ""
    """Of the local server, once it runs."""
