"""Sends a signal to a task. The page that asks for confirmation has the field for its value."""

from __future__ import annotations

import json
from typing import Any, NoReturn

from chronosd.errors import InvalidTask
from chronosd.inspector.inspector import Inspector, OpenWait, TaskDetails
from chronosd.web.console.forms import Form
from chronosd.wording import shortened


def send(inspector: Inspector, form: Form) -> None:
    """Sends the value of a form, if its task still waits for that signal. Raises ChronosError."""
    queue, task_id, name = form.get("queue"), form.get("task"), form.get("name")
    value = _decoded(form.get("value"))
    if form.get("version") and inspector.task_versions(queue, [task_id]) != [form.get("version")]:
        raise InvalidTask("the task has ended or was replaced in the meantime")
    wait = _open_wait(inspector.show_task(queue, task_id, brief=True), name)
    if not inspector.signal(task_id, name, value, queue=queue, append=wait.takes_appended):
        raise InvalidTask(f"the task already has the signal {shortened(name, 200)!r}, whose value stays")


def _open_wait(task: TaskDetails, name: str) -> OpenWait:
    """The first value wakes the task, so a form that is sent twice appends no second one."""
    wait = next((wait for wait in task.waits if wait.kind == "signal" and wait.signal == name), None)
    if wait is None:
        raise InvalidTask(f"the task is not waiting for the signal {shortened(name, 200)!r}")
    if not task.is_sleeping:
        raise InvalidTask("the task has woken, and may already have this signal; see its page, or try again")
    return wait


def _decoded(text: str) -> Any:
    try:
        return json.loads(text, parse_constant=_reject_constant)
    except (ValueError, RecursionError) as error:
        raise InvalidTask(
            f"the value is not valid JSON: {error}; write true and false in lower case, and names and"
            " strings in double quotes"
        ) from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"JSON has no {name}")
