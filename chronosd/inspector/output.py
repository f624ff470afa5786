"""Masks and formats a task's output, for ``chronosd task show`` and the console's task page."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Any

from chronosd.broker.admin.facts import TaskDetails
from chronosd.config.command_line import command
from chronosd.config.passwords import VALUE_MASK
from chronosd.task import State
from chronosd.values.masks import masked
from chronosd.wording import json_text, size

_SHOWN = 5000
"""The number of characters that a page or a plain ``task show`` has of a long output."""
_CONTEXT = 2000
"""The number of characters that `OutputMask` keeps, among which the name of a later secret may be."""
_SEQUELS = ("", "x" * 20 + '@&"x"...x, input_type=', '":', "':", ":")
"""Continuations that change how the end of a text is masked: they complete a secret, or make it a key."""


class OutputMask:
    """Masks a growing output. Adjacent strings count as one text, because a secret may span them."""

    def __init__(self) -> None:
        self._text, self._returned = "", 0

    def add(self, pieces: Iterable[Any]) -> list[Any]:
        """Returns the next pieces masked and joined, without any text that may yet become a secret."""
        shown = []
        for piece in _joined(pieces):
            if isinstance(piece, str):
                self._text += piece
            else:
                shown += [self.end(is_whole=True), masked(piece)]
        versions = _versions(self._text)
        settled = _common_length(min(versions), max(versions))
        shown.append(versions[0][self._returned : settled])
        self._returned = max(self._returned, settled)
        self._forget_beginning(versions)
        return shown

    def _forget_beginning(self, versions: list[str]) -> None:
        """Keeps only the end of the text, unless a mask depends on its beginning."""
        cut = self._text.rfind("\n", -2 * _CONTEXT, -_CONTEXT) + 1 or -_CONTEXT
        earlier, context = masked(self._text[:cut]), self._text[cut:]
        is_returned = 0 < len(earlier) <= self._returned
        if is_returned and [earlier + version for version in _versions(context)] == versions:
            self._text, self._returned = context, self._returned - len(earlier)

    def end(self, *, is_whole: bool) -> str:
        """Returns the text that was held back. If the output was cut off, a mask takes its place."""
        rest: str = masked(self._text)[self._returned :]
        self._text, self._returned = "", 0
        return rest if is_whole or not rest else VALUE_MASK


def _versions(text: str) -> list[str]:
    return [masked(text + sequel) for sequel in _SEQUELS]


def _common_length(first: str, second: str) -> int:
    return bisect_left(range(len(first)), True, key=lambda at: not second.startswith(first[: at + 1]))


def _joined(pieces: Iterable[Any]) -> Iterator[Any]:
    for is_text, run in groupby(pieces, lambda piece: isinstance(piece, str)):
        if not is_text:
            yield from run
        elif text := "".join(run):
            yield text


def masked_output(task: TaskDetails) -> tuple[Any, ...]:
    """Returns a task's pieces with their secrets masked. If there is any, adjacent strings are joined."""
    mask = OutputMask()
    shown = tuple(_joined([*mask.add(task.output), mask.end(is_whole=task.state is State.COMPLETED)]))
    return task.output if shown == tuple(_joined(task.output)) else shown


def output_text(pieces: Iterable[Any], *, is_in_line: bool = False) -> str:
    """Formats strings as running text, and each other piece as a line of JSON. Escapes nothing.

    ``is_in_line`` says that the preceding text has not ended its line.
    """
    parts = []
    for piece in _joined(pieces):
        parts.append(piece if isinstance(piece, str) else "\n" * is_in_line + json_text(piece) + "\n")
        is_in_line = not parts[-1].endswith("\n")
    return "".join(parts)


def output_end(task: TaskDetails) -> str:
    """Formats the end of a task's output, after a line that says how much is omitted, if any is."""
    text = output_text(task.output)
    # After a brief read, the text may begin within a secret whose name was not read.
    start = max(len(text) - _SHOWN, len(text) // 2 if task.output_omitted else 0)
    if not start:
        return text
    omitted, follow = (
        size(task.output_omitted + start),
        command("task show", task.queue, task.id, follow=True),
    )
    return f"[about {omitted} omitted; `{follow}` prints all]\n{text[start:]}"
