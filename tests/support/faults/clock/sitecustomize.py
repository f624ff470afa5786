"""Shifts the wall clock of a process and of its forks. Put this directory first on PYTHONPATH.

$CHRONOSD_TEST_CLOCK names a file with one eight-byte double: the seconds by which the clock is ahead. Writing
the file while the process runs makes the clock jump. Times that only C code reads, such as file times, are
not shifted.
"""

import mmap
import os
import struct
import time

_path = os.environ.get("CHRONOSD_TEST_CLOCK")
if _path:
    with open(_path, "rb") as _file:
        _ahead = mmap.mmap(_file.fileno(), 8, prot=mmap.PROT_READ)
    _time, _time_ns, _clock_gettime = time.time, time.time_ns, time.clock_gettime

    def _off_s() -> float:
        (off_s,) = struct.unpack("d", _ahead[:8])
        return float(off_s)

    def _shifted_clock(clock: int) -> float:
        return _clock_gettime(clock) + (_off_s() if clock == time.CLOCK_REALTIME else 0.0)

    time.time = lambda: _time() + _off_s()
    time.time_ns = lambda: _time_ns() + int(_off_s() * 1e9)
    time.clock_gettime = _shifted_clock
