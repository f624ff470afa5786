"""An alias of :mod:`chronosd.inspector`, whose public names were in this module in earlier releases."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    home = import_module("chronosd.inspector")
    if name != "__all__" and name not in home.__all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(home, name)
