"""Estimates the work and the reply that each read asks of the server, so that a batch can be bounded.

A command's *load* is about the number of tasks that it reads. Long messages count as several tasks.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from typing import Any, TypeVar

from chronosd.broker.admin.inspect import RowPage
from chronosd.broker.commands import BATCH_BYTES, Command, Operation

T = TypeVar("T")

TASK_BYTES = 2048
"""The message bytes that count as a load of 1."""

_OF_SCRIPTS = {"stats": 5, "weigh_set": 20}
_OF_OTHER_SCRIPTS = 100
_OF_RANGES = 25
"""These commands return up to a few hundred short entries."""
_RANGES = frozenset(("HGETALL", "HSCAN", "SSCAN", "XPENDING", "XRANGE", "XREVRANGE", "ZRANGE"))

_BUDGET_AT = {"list_ready": -3, "list_active": -2, "list_set": -3}
"""Where `read_page` puts the message bytes that a reply may carry. The number of tasks is two words
earlier, and the length of the longest message follows."""
_OF_ONE_TASK = ("read_brief", "read_task")


def with_loads(operation: Operation[T]) -> Operation[T]:
    """Runs an operation, and sets the ``load`` of its commands.

    The length of messages is unknown until they are listed. So a page of tasks is first read with room for
    short messages only, and again, with its true load, if that room was too small.
    """
    longest = 0
    with closing(operation):
        try:
            commands = next(operation)
            while True:
                results = yield [_estimated(command, longest) for command in commands]
                for index, page in _pages(commands, results):
                    longest = max([longest, *(size for _, _, size in page.rows)])
                    if load := _load_if_cut(commands[index], page):
                        (results[index],) = yield [replace(commands[index], load=load)]
                commands = operation.send(results)
        except StopIteration as end:
            result: T = end.value
            return result


def _estimated(command: Command[Any], longest: int) -> Command[Any]:
    """``longest`` is the size of the longest message that the operation has listed."""
    if command.load:
        return command
    words = command.words
    if command.script is None:
        load = _OF_RANGES if words[0] in _RANGES else 1
    elif (at := _BUDGET_AT.get(command.script.name)) is not None:
        load = words[at - 2]
        words = (*words[:at], load * TASK_BYTES, *words[at + 1 :])
    elif command.script.name in _OF_ONE_TASK:
        load = 1 + longest // TASK_BYTES
    else:
        load = _OF_SCRIPTS.get(command.script.name, _OF_OTHER_SCRIPTS)
    return replace(command, words=words, load=load)


def _pages(commands: Sequence[Command[Any]], results: Sequence[Any]) -> list[tuple[int, RowPage]]:
    """The pages that were read with less room than their commands asked for, and their indexes."""
    return [
        (index, result)
        for index, (command, result) in enumerate(zip(commands, results, strict=True))
        if isinstance(result, RowPage) and not command.load and _name(command) in _BUDGET_AT
    ]


def _load_if_cut(command: Command[Any], page: RowPage) -> int:
    """The load of the whole page; 0 if no message was left out for lack of room."""
    allowed = command.words[_BUDGET_AT[_name(command)] + 1]
    wanted = [(msg, size) for _, msg, size in page.rows if 0 < size <= allowed]
    if all(msg is not None for msg, _ in wanted):
        return 0
    return max(len(page.rows), min(sum(size for _, size in wanted), BATCH_BYTES) // TASK_BYTES)


def _name(command: Command[Any]) -> str:
    return command.script.name if command.script else ""
