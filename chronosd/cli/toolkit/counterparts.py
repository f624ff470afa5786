"""Answers the commands and states that users know from other task queues with their counterparts here."""

from __future__ import annotations

from typing import Any

import click

from chronosd.config.command_line import command


def command_hint(name: str) -> str:
    """Continues the error for an unknown top-level command; empty if it has no counterpart."""
    match name:
        case "worker":
            return f"; `{command('run')}` starts the daemon and its workers"
        case "logs":
            return (
                f"; the log is the output of `{command('run')}` (under systemd: `journalctl -u 'chronosd*'`),"
                f" and `{command('task show', 'ID')}` shows the errors of a task"
            )
    return ""


def state_hint(name: str) -> str:
    """Continues the error for a word that is no state; empty if it has no counterpart."""
    if name != "failed":
        return ""
    return "; a failed task is in the state 'archived', or 'retry' if it will run again"


class StateChoice(click.Choice[str]):
    """A choice of task states whose error has the `state_hint`."""

    def get_invalid_choice_message(self, value: Any, ctx: click.Context | None) -> str:
        return super().get_invalid_choice_message(value, ctx).rstrip(".") + state_hint(value)


class TaskCommands(click.Group):
    """The group ``task``, which names the counterparts of ``retry``."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] == "retry" and not ctx.resilient_parsing:  # shell completion must not fail
            # No command to paste: -c and --redis are not parsed yet, so it could address another server.
            hint = "use 'run' to run one task again, or 'run-all' for many"
            raise click.UsageError(f"no such command 'retry'; {hint}", ctx)
        return super().resolve_command(ctx, args)
