"""The description of a workload, and the record of one task."""

import struct
from collections import namedtuple
from dataclasses import dataclass

Record = namedtuple("Record", "pid started_at ended_at")
RECORD = struct.Struct("qdd")


@dataclass(frozen=True)
class Shape:
    tasks: int
    processes: int = 2
    concurrency: int | None = None
    """Per process; None is the queue's default."""
    compute_s: float = 0
    wait_s: float = 0
    round_trip_s: float = 0
    max_tasks: int | None = None
    is_heavy: bool = False
    """The application imports pandas, SQLAlchemy and Django."""
    is_async: bool = False
    """Queues that are built on asyncio get an async handler."""
    preload: bool = False
    worker: str = ""
    """For unchanged_app.py: `chronosd` or `celery`, followed by keys or flags as `name=value`."""
    stores_results: bool = False
    """For unchanged_app.py: the server is also Celery's result backend."""
