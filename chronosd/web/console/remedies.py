"""The buttons that replace commands in the remedies of findings and of waiting tasks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from chronosd.config.command_line import command


class Button(NamedTuple):
    """An action of ``actions``, with the fields of its form."""

    do: str
    label: str
    fields: Mapping[str, object]


def buttons_for(queue: str, task_id: str = "", key: str = "", daemon: str = "") -> dict[str, Button]:
    """The buttons for a queue, its task and its key, or for a daemon, by the command that each replaces.

    A button appears only where a remedy has exactly that command, so both always have the same target.
    """
    if daemon:
        return {
            command("quiet", daemon=daemon): Button("quiet", "Stop fetching", {"daemon": daemon}),
            command("resume", daemon=daemon): Button("fetch", "Resume fetching", {"daemon": daemon}),
        }
    waiting = {"queue": queue, "state": ["pending", "scheduled", "retry"]}
    buttons = {
        command("queue resume", queue): Button("resume", "Resume queue", {"queue": queue}),
        command("queue purge", queue): Button("delete-all", "Delete tasks…", waiting),
    }
    if key:
        resume = Button("resume-key", "Resume key", {"queue": queue, "key": key})
        buttons[command("queue resume", queue, key=key)] = resume
    if task_id:
        # A finding may be half a minute old: with this field, the action allows for a change of state.
        task = {"queue": queue, "task": task_id, "finding": "yes"}
        buttons |= {
            command("task run", queue, task_id): Button("run", "Run now", task),
            command("task cancel", queue, task_id): Button("cancel", "Cancel…", task),
            command("task cancel", queue, task_id, force=True): Button(
                "force-cancel", "Cancel by force…", task
            ),
        }
    return buttons
