"""Searches a process that gevent has patched for the native objects that the patch should have replaced."""

import gc
import sys
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

from gevent import monkey

_BLOCKING = ("_thread", "queue", "select", "selectors", "socket", "ssl", "subprocess", "threading", "time")
_DEPTH = 3
_OF_ANNOTATIONS = ("__annotations__", "__annotations_cache__", "__dataclass_fields__")


def scan() -> list[str]:
    """Returns the dotted names of the module globals that hold an unpatched, blocking object.

    That may be a native function or class, or a subclass or instance of such a class.
    """
    originals = [value for module in _BLOCKING for value in monkey.saved.get(module, {}).values()]
    originals += [type(monkey.get_original("_thread", "allocate_lock")()), sys.modules["_thread"].RLock]
    native = {id(value) for value in originals if callable(value) and not _is_gevent_s(value)}

    def is_native(value: Any) -> bool:
        classes = (value if issubclass(type(value), type) else type(value)).__mro__
        return not native.isdisjoint(map(id, (value, *classes))) and not any(map(_is_gevent_s, classes))

    return sorted(
        f"{module_name}.{name}"
        for module_name, module in list(sys.modules.items())
        if not module_name.startswith("gevent") and module_name not in _BLOCKING
        for name, value in list(vars(module).items())
        if not name.startswith("__") and any(map(is_native, _held_by(value, module_name)))
    )


def _is_gevent_s(value: Any) -> bool:
    return str(getattr(value, "__module__", "")).startswith("gevent")


def _held_by(root: Any, module_name: str) -> Iterator[Any]:
    """Yields a global value, and what it refers to, such as attributes, items and default arguments."""
    level = [root]
    yield root
    for _ in range(_DEPTH):
        level = list({id(part): part for value in level for part in _parts(value, module_name)}.values())
        yield from level


def _parts(value: Any, module_name: str) -> list[Any]:
    if type(value) in (str, int, float, bytes):
        return []
    if issubclass(type(value), ModuleType) or _is_gevent_s(type(value)):
        return []
    if not issubclass(type(value), type | FunctionType):
        return gc.get_referents(value)
    if value.__module__ != module_name:  # it is searched in its own module
        return []
    if isinstance(value, type):
        return [part for name, part in vars(value).items() if name not in _OF_ANNOTATIONS]
    return [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
