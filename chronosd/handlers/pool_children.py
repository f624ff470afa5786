"""Gives the children of ``multiprocessing`` the source copy of their worker.

With the start methods ``spawn`` and ``forkserver``, which is the default since Python 3.14, a child imports
the application itself. Before that, it unpickles the data with which its parent prepares it.
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from typing import Any

LAUNCHERS = ("multiprocessing.popen_forkserver", "multiprocessing.popen_spawn_posix")
"""One of these modules is imported before the first such child starts."""

# Not a function: the child's chronosd may be any version, or missing. It then imports from disk.
_SERVE = """
import contextlib, sys
sys.path[:] = path
with contextlib.suppress(Exception):
    from chronosd.handlers import kept_source
    kept_source.serve(*release, is_loading=False)
"""


class _ServeWhenUnpickled:
    def __init__(self, *release: object) -> None:
        self._release = release

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (_SERVE, {"path": sys.path, "release": self._release})


def prepare(folder: str, began_at: float, pythonpath: Collection[str], packages: Collection[str]) -> None:
    """Makes later children call `chronosd.handlers.kept_source.serve` with these arguments."""
    from multiprocessing import spawn

    get_data = spawn.get_preparation_data
    extra = {"chronosd": _ServeWhenUnpickled(folder, began_at, pythonpath, packages)}
    spawn.get_preparation_data = lambda name: get_data(name) | extra
