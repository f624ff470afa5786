"""Calls a function when the application imports a library, so that chronosd never has to import it."""

import sys
from collections.abc import Callable
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_callbacks: dict[str, Callable[[], None]] = {}


def after_import(name: str, callback: Callable[[], None]) -> None:
    """Calls ``callback`` once the module ``name`` is imported, which may be at once.

    A module has one callback: a later call replaces it.
    """
    if sys.modules.get(name) is not None:
        callback()
        return
    _callbacks[name] = callback
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)


class _Finder(MetaPathFinder):
    def find_spec(self, fullname: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname not in _callbacks:
            return None
        # The callback stays registered, because the caller may only be checking whether the module exists.
        found = (finder.find_spec(fullname, path, target) for finder in sys.meta_path if finder is not self)
        spec = next(filter(None, found), None)
        if spec is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if module.__name__ == fullname:  # an archive has one loader for all its modules
                    _callbacks[fullname]()

            loader.exec_module = exec_module
        return spec


_finder = _Finder()
