"""Recognizes FastAPI's ``Depends`` and ``Security``, which only its views resolve. Never imports FastAPI."""

import sys

UNRESOLVED = (
    "FastAPI's Depends is not resolved in a task; create the value in the handler, or pass it from a"
    " decorator and name its parameter in @handler(supplied=[...])"
)


def is_depends(value: object) -> bool:
    """Whether ``value`` is the result of ``Depends(...)`` or ``Security(...)``."""
    return issubclass(type(value), getattr(sys.modules.get("fastapi.params"), "Depends", ()))


def _names_depends(text: object) -> bool:
    return type(text) is str and "Depends'" in text and "fastapi.params" in sys.modules


def explain_unresolved(error: BaseException) -> None:
    """Adds the remedy to the message of Python's error for the use of such a value. Other errors stay."""
    if type(error) is AttributeError:
        is_unresolved = is_depends(error.obj)
    else:  # a TypeError has only the name of the value's class
        is_unresolved = type(error) is TypeError and any(map(_names_depends, error.args))
    if is_unresolved and UNRESOLVED not in str(error):
        error.args = (f"{error}: {UNRESOLVED}",)
