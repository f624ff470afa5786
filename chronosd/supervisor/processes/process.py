"""The fleet's interface to a worker's process, or to an in-process worker's threads, and the exit status."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from chronosd.supervisor.selector import Selector

_FAULTS = ("SIGSEGV", "SIGBUS", "SIGILL", "SIGFPE", "SIGABRT")
"""By name, because Windows lacks some."""


@dataclass(frozen=True, slots=True)
class Exit:
    """How a process ended."""

    code: int | None
    """Its exit status; None if a signal ended it, or if it is unknown."""
    signal: int | None
    max_rss_bytes: int = 0

    @property
    def is_fault(self) -> bool:
        """Whether a fault in the process itself ended it, such as SIGSEGV."""
        return self.signal is not None and signal_name(self.signal) in _FAULTS

    def __str__(self) -> str:
        if self.signal is not None:
            return f"killed by signal {self.signal} ({signal_name(self.signal)})"
        return "ended with unknown status" if self.code is None else f"exited with code {self.code}"


class Process(Protocol):
    """Runs one worker: a `fork.Child`, or a `threads.WorkerThreads`."""

    pid: int

    @property
    def exists(self) -> bool:
        """Whether it has been started and not yet reaped."""

    def watch(self, selector: Selector, on_end: Callable[[], None]) -> None:
        """Calls ``on_end`` when it can be reaped, until `unwatch`."""

    def unwatch(self, selector: Selector) -> None: ...

    def send(self, signum: int) -> bool:
        """Sends a signal; False if the signal cannot be delivered."""

    def resume(self) -> None:
        """Makes it continue if it was stopped."""

    def kill(self) -> None:
        """Ends it as soon as possible."""

    def kill_group(self) -> None:
        """Kills the processes that it has started."""

    def reap(self) -> Exit | None:
        """How it ended, or None while it is running."""

    def close(self) -> None:
        """Releases its descriptors, without reaping it."""


def signal_name(signum: int) -> str:
    """``SIGKILL`` for 9; ``signal 40`` for one without a name."""
    try:
        return signal.Signals(signum).name
    except ValueError:
        return f"signal {signum}"
