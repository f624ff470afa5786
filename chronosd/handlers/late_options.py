"""Lets a worker apply a kind's declared options to a task that was enqueued before they were published.

The producer adds a mark to those of :mod:`chronosd.handlers.defaults`. It is ``?``, a letter for each option
that the call has left open, and the checksum of the kind, as in ``?mrd@1c291ca3``. The checksum keeps the
mark from applying to the task's successors, which inherit it. Other options, such as ``queue`` and
``unique``, take effect when a task is stored, so a worker cannot apply them.
"""

from collections.abc import Mapping
from typing import Any, Final

from chronosd.broker.message import Message
from chronosd.broker.tasks.options import retention_s, retries_of
from chronosd.handlers.defaults import LATE, mark_of_kind
from chronosd.handlers.kind import Declaration

_LETTERS: Final = {"max_retry": "m", "retention": "r", "discard": "d"}


def late_mark(kind: str, given: Mapping[str, Any]) -> str:
    """Returns the mark for a call with the options ``given``; empty if it leaves none open."""
    letters = "".join(letter for name, letter in _LETTERS.items() if given.get(name) is None)
    return letters and mark_of_kind(kind, LATE + letters)


def apply_late_options(message: Message, marks: str, declaration: Declaration | None) -> None:
    """Sets in ``message`` each declared option that ``marks`` leaves to the worker."""
    if LATE not in marks or declaration is None or declaration.is_django:  # its backend passes all options
        return
    suffix = mark_of_kind(message.kind, "")
    own = (mark for mark in marks.split() if mark.startswith(LATE) and mark.endswith(suffix))
    letters = next(own, "").removesuffix(suffix)
    declared = {name: declaration.kind.options.get(name) for name in _LETTERS if _LETTERS[name] in letters}
    if (max_retry := declared.get("max_retry")) is not None:
        message.max_retry = retries_of(max_retry)
    if (retention := declared.get("retention")) is not None:
        message.retention = retention_s(retention)
    if (discard := declared.get("discard")) is not None:
        message.no_archive = discard
