"""Celery's ``soft_time_limit``. It uses Celery's signal, SIGUSR1, so that the task keeps SIGALRM."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn

from celery.exceptions import SoftTimeLimitExceeded


@contextmanager
def soft_limit(seconds: float, on_exceeded: Callable[[], object]) -> Iterator[None]:
    """Raises SoftTimeLimitExceeded in the block after that time. Only for the main thread.

    Args:
        on_exceeded: called just before, in another thread.
    """
    main_thread = threading.get_ident()

    def interrupt() -> None:
        try:
            on_exceeded()
        finally:
            signal.pthread_kill(main_thread, signal.SIGUSR1)

    timer = threading.Timer(seconds, interrupt)
    signal.signal(signal.SIGUSR1, _raise)
    timer.start()
    try:
        yield
    finally:
        signal.signal(signal.SIGUSR1, lambda *_: None)
        timer.cancel()
        timer.join()  # a late signal must not hit the next task


def _raise(*_: object) -> NoReturn:
    raise SoftTimeLimitExceeded
