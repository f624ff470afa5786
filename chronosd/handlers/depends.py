"""Recognizes FastAPI's ``Depends`` and ``Security``, which only its views resolve. Never imports FastAPI."""

import sys

UNRESOLVED = (
    "FastAPI's Depends is not resolved in a task; create the value in the handler, or pass it from a"
    " decorator and name its parameter in @handler(supplied=[...])"
)


def is_depends(value: object) -> bool:
    """Whether ``value`` is the result of ``Depends(...)`` or ``Security(...)``."""
    return issubclass(type(value), getattr(sys.modules.get("fastapi.params"), "Depends", ()))
