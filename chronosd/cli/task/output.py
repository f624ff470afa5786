"""Prints a task's output for ``chronosd task show``, and follows it for ``--follow``."""

from typing import Any

import click

from chronosd.cli.toolkit.output import note, shown_lines
from chronosd.client.stream import Stream
from chronosd.inspector.inspector import Inspector, TaskDetails
from chronosd.inspector.output import OutputMask, output_end, output_text


def print_output(task: TaskDetails) -> None:
    """Prints the end of a task's output as a section, if it has any."""
    if text := output_end(task):
        click.echo("\nOutput\n  " + _escaped(text).removesuffix("\n").replace("\n", "\n  "))


def follow(inspector: Inspector, task: TaskDetails, *, reveal: bool) -> None:
    """Prints all output of a task as it arrives. Raises the errors of `Stream`."""
    mask, is_in_line, is_whole = OutputMask(), False, False

    def restart() -> None:
        nonlocal mask, is_in_line
        click.echo(nl=is_in_line)
        note("chronosd: the task has withdrawn the output above; its output starts again")
        mask, is_in_line = OutputMask(), False

    stream = Stream[Any](inspector.core, task.id, task.queue, None, None, on_restart=restart)
    try:
        for pieces in stream._by_batch():
            if text := output_text(pieces if reveal else mask.add(pieces), is_in_line=is_in_line):
                is_in_line = not text.endswith("\n")
                click.echo(_escaped(text), nl=False)
        is_whole = True
    finally:
        rest = mask.end(is_whole=is_whole)
        click.echo(_escaped(rest), nl=not rest.endswith("\n") if rest else is_in_line)


def _escaped(text: str) -> str:
    return "\t".join(map(shown_lines, text.split("\t")))
