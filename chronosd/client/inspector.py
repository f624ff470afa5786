"""Earlier releases had the public names of :mod:`chronosd.inspector` here. They can still be imported."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    home = import_module("chronosd.inspector")
    if name != "__all__" and name not in home.__all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(home, name)
