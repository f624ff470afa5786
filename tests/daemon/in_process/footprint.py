"""The state of a process that a worker in it must leave as it was."""

import asyncio
import atexit
import gc
import logging
import os
import signal
import sys
import threading
from typing import Any

import psutil


def settings() -> dict[str, Any]:
    """What must not change even while a worker runs."""
    root, loop = logging.getLogger(), asyncio._get_running_loop()
    return {
        "signals": {signum: signal.getsignal(signum) for signum in signal.valid_signals()},
        "exit hooks": (atexit._ncallbacks(), len(threading._threading_atexits)),
        "logging": (root.level, list(root.handlers), logging.basicConfig, logging._warnings_showwarning),
        "streams": (sys.stdin, sys.stdout, sys.stderr, sys.stdout.line_buffering),
        "imports": (
            list(sys.path),
            [finder for finder in sys.meta_path if type(finder).__module__ != "chronosd.import_hooks"],
            sys.dont_write_bytecode,
        ),
        "process": (os.getcwd(), dict(os.environ), gc.get_threshold(), gc.get_freeze_count()),
        "loop": loop and (loop.get_exception_handler(), loop.get_task_factory(), loop._default_executor),
    }


def check_settings(before: dict[str, Any]) -> None:
    changed = {name: (before[name], now) for name, now in settings().items() if now != before[name]}
    assert not changed, changed


def resources() -> dict[str, Any]:
    """What a worker must give back when its block ends."""
    process, loop = psutil.Process(), asyncio._get_running_loop()
    # Not `all_tasks`, from which the worker hides its own.
    tasks = [item for item in gc.get_objects() if issubclass(type(item), asyncio.Task) and not item.done()]
    return {
        "threads": threading.enumerate(),
        "descriptors": process.num_fds(),
        "children": process.children(recursive=True),
        "tasks": tasks,
        "timers": loop and [timer for timer in loop._scheduled if not timer.cancelled()],
    }
