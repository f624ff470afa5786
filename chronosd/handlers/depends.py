"""Recognizes FastAPI's ``Depends`` and ``Security``, which only its views resolve. Never imports FastAPI."""

import re
import sys

UNRESOLVED = (
    "FastAPI's Depends is not resolved in a task; create the value in the handler, or pass it from a"
    " decorator and name its parameter in @handler(supplied=[...])"
)


def is_depends(value: object) -> bool:
    """Whether ``value`` is the result of ``Depends(...)`` or ``Security(...)``."""
    return issubclass(type(value), getattr(sys.modules.get("fastapi.params"), "Depends", ()))


def explain_unresolved(error: BaseException) -> None:
    """Adds the remedy to the message of Python's error for the use of such a value. Other errors stay."""
    if type(error) in (AttributeError, TypeError) and "fastapi.params" in sys.modules:
        match error.args:
            case (str(text),) if re.search(r"\b(Depends|Security)'", text) and UNRESOLVED not in text:
                error.args = (f"{text}: {UNRESOLVED}",)
