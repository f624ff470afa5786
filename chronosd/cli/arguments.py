"""Arguments that several commands share: tasks (``[QUEUE] ID``), names of queues, durations and times."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING

import click

from chronosd.cli.output import shown
from chronosd.config.durations import parse_duration
from chronosd.errors import InvalidTask, TaskNotFound
from chronosd.wording import did_you_mean

if TYPE_CHECKING:
    from chronosd.cli.options import Server
    from chronosd.client.inspector import Inspector, TaskDetails

TIME_FORMATS = "2026-03-01T09:00:00+01:00, ...T08:00:00Z, or unix seconds"

Named = tuple[str, str | None]
"""A task's id, and its queue if one was given."""


def _parse(_ctx: click.Context, _param: click.Parameter, words: tuple[str, ...]) -> Named:
    if len(words) > 2:
        raise click.UsageError("expected a task's id, or a queue and an id")
    return words[-1], words[0] if len(words) == 2 else None


task_argument = click.argument("named", metavar="[QUEUE] ID", nargs=-1, required=True, callback=_parse)


def locate(server: Server, inspector: Inspector, named: Named) -> Named:
    """The same task; if its queue has priorities, with the one of the three queues that holds it."""
    task_id, queue = named
    if queue is not None and len(levels := server.levels_of(queue)) > 1:
        for level in sorted(levels):  # the named one first: ids are unique per queue only
            with suppress(TaskNotFound):
                return task_id, inspector.show_task(level, task_id).queue
    return named


def find_task(server: Server, inspector: Inspector, named: Named) -> TaskDetails:
    """Everything stored about a task. Raises TaskNotFound, also if several queues have the id."""
    task_id, queue = locate(server, inspector, named)
    return inspector.find_task(task_id) if queue is None else inspector.show_task(queue, task_id)


def check_queues(
    server: Server, inspector: Inspector, names: Sequence[str], *, changes: bool = False
) -> None:
    """Refuses names of queues that do not exist: a mistyped one must not look like an empty queue.

    If the command ``changes`` queues, the error says that nothing was changed. Raises ClickException.
    """
    known = {*inspector.queue_names(), *inspector.paused_queues()}
    if server.config is not None:
        known.update(server.config.queues)
    for name in names:
        if name not in known:
            hint = did_you_mean(name, known) or "; `chronosd queue ls` lists all queues"
            unchanged = "; nothing was changed" if changes else ""
            raise click.ClickException(f"no queue {shown(name)!r}{hint}{unchanged}")


limit_option = click.option(
    "--limit", type=click.IntRange(1), default=50, show_default=True, metavar="N", help="List at most N."
)

since_option = click.option(
    "--since",
    metavar="TIME",
    help="Only tasks archived since TIME: 2h (ago), or a time like 2026-03-01T09:00:00Z.",
)


def parse_since(inspector: Inspector, text: str | None) -> float | None:
    """The value of ``--since`` in unix seconds by the server's clock. Raises InvalidTask."""
    if text is None:
        return None
    try:
        seconds = parse_duration(text)
    except ValueError:
        at = parse_instant("--since", text, like="2h, or 2026-03-01T09:00:00Z")
        return at if isinstance(at, float) else at.timestamp()
    # a time as --json prints it, and not 30 years ago, which would select every task
    return seconds if seconds > 1e9 else inspector.server_time() - seconds


def duration(_ctx: click.Context, param: click.Parameter, text: str | None) -> float | None:
    """The callback of an option that is a duration: converts it to seconds."""
    try:
        return None if text is None else parse_duration(text)
    except ValueError as exc:
        raise InvalidTask(f"{param.opts[0]} {exc}") from None


def parse_instant(option: str, text: str, *, like: str = TIME_FORMATS) -> datetime | float:
    """A point in time, with its zone or in unix seconds. Raises an InvalidTask that names the option."""
    try:
        return float(text)
    except ValueError:
        pass
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise InvalidTask(f"{option} must be a time such as {like} (got {text!r})") from None
    if at.utcoffset() is None:
        raise InvalidTask(f"{option} needs a time zone, such as {like} (got {text!r})")
    return at
