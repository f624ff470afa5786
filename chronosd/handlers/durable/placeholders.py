"""Placeholders for the objects and long strings that a stored error has lost."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, NoReturn

DYNAMIC: Final = "__getattr__"
TEXT: Final = "__str__"
"""Among the names of a placeholder's other attributes, where version 0.5 ignores them: its class makes up
attributes, and it is text."""


class Placeholder:
    """Stands for an object of a stored error, with its public attributes that are numbers or short strings.

    It does not answer for what it lacks.

    Args:
        others: the names of its other public attributes.
        missing: is called when one of those or its content is used, with a description of that.
    """

    def __init__(
        self,
        kind: str,
        is_true: bool,
        attributes: dict[str, Any],
        others: str,
        missing: Callable[[str], NoReturn],
    ) -> None:
        vars(self).update(attributes)
        self._kind, self._is_true, self._others, self._missing = kind, is_true, others.split(), missing

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not (name in self._others or DYNAMIC in self._others):
            raise AttributeError(name)
        self._missing(f"{self._kind}.{name}")

    def _use(self, *_: object) -> NoReturn:
        self._missing(f"the content of a {self._kind}")

    __getitem__ = __iter__ = __contains__ = __call__ = __len__ = __int__ = __float__ = _use
    __lt__ = __le__ = __gt__ = __ge__ = __add__ = __radd__ = __sub__ = __rsub__ = _use

    def __eq__(self, other: object) -> bool:
        if other is not self and other is not None:
            self._use()
        return other is self

    def __hash__(self) -> int:
        with suppress(AttributeError):  # while the error is rebuilt, it may become a key
            self._use()
        return id(self)

    def __bool__(self) -> bool:
        return self._is_true

    def __repr__(self) -> str:
        return f"<{self._kind} of an earlier attempt>"


class LostText(Placeholder):
    """Stands for a string that was too long to store. Even printing it counts as using it."""

    def __repr__(self) -> str:
        self._use()

    def __format__(self, _: str) -> str:
        self._use()
