"""Keeps a daemon working while another version of chronosd is installed, and reports that it is outdated.

``pip install -U`` replaces the files of a running daemon, and processes that it forks later would import new
modules beside old ones. So the supervisor reads the code of all modules before its first fork, without
running it. Other packages are imported from disk as usual: they may not fit until the daemon is restarted.
"""

from __future__ import annotations

import os
import pkgutil
import sys
import time
from collections.abc import Iterable
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.metadata import PackageNotFoundError, version
from types import CodeType, ModuleType
from typing import Any

import chronosd
from chronosd.log import get_logger
from chronosd.supervisor.selector import align_to_tick

log = get_logger("chronosd.supervisor")

_EVERY_S = 60.0
_COMMANDS = "chronosd.cli"
"""Not needed: only commands import these, in processes of their own."""


class _KeptCode(MetaPathFinder, Loader):
    """Imports modules from code that was read at the start."""

    def __init__(self) -> None:
        self._found: dict[str, tuple[ModuleSpec, CodeType]] = {}
        self._read_package(chronosd.__path__, "chronosd.")

    def _read_package(self, folders: Iterable[str], prefix: str) -> None:
        """Not by ``pkgutil.walk_packages``, which imports each package, and with one of them Django."""
        for module in pkgutil.iter_modules(folders, prefix):
            if module.name == _COMMANDS:
                continue
            finder: Any = module.module_finder
            spec = finder.find_spec(module.name)
            if module.ispkg:
                self._read_package(spec.submodule_search_locations, f"{module.name}.")
            if module.name not in sys.modules:
                code = spec.loader.get_code(module.name)
                spec.loader = self
                self._found[module.name] = spec, code

    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        found = self._found.get(fullname)
        return None if found is None else found[0]

    def exec_module(self, module: ModuleType) -> None:
        exec(self._found[module.__name__][1], module.__dict__)


def keep_code() -> None:
    """Makes later imports of chronosd's modules, here and in children, use the code that is installed now."""
    sys.meta_path.insert(0, _KeptCode())


class Upgrade:
    """Notices when the installed files are no longer those that are running. Instants are monotonic."""

    def __init__(self) -> None:
        self.notice = ""
        """A sentence for the user; empty while nothing has changed."""
        self.due_at = time.monotonic() + _EVERY_S
        self.running = version("chronosd")
        self._files = _files()

    def tick(self, now: float) -> None:
        """Checks once a minute."""
        self.due_at = align_to_tick(now + _EVERY_S, now)
        self.check()

    def check(self) -> str:
        """Checks now, and returns the notice. A new one is logged."""
        if _files() == self._files:
            return self.notice
        try:
            installed = version("chronosd")
        except PackageNotFoundError:
            return self.notice  # it is just being replaced
        notice = (
            f"the files of chronosd {self.running} have changed since the daemon started; restart the daemon"
            if installed == self.running
            else f"chronosd {installed} is installed, but {self.running} is running; restart the daemon"
        )
        if notice != self.notice:
            self.notice = notice
            log.warning(notice)
        return notice


def _files() -> dict[str, int]:
    """The package's source files, with the time of their last change."""
    found = {}
    for folder, _, names in os.walk(os.path.dirname(chronosd.__file__)):
        for name in names:
            if name.endswith((".py", ".lua")):
                path = os.path.join(folder, name)
                try:
                    found[path] = os.stat(path).st_mtime_ns
                except OSError:
                    pass  # it is just being replaced
    return found
