"""Sends a signal to a task. The page that asks for confirmation has the field for its value."""

from __future__ import annotations

import json
from typing import Any, NoReturn

from chronosd.errors import InvalidTask
from chronosd.inspector.inspector import Inspector
from chronosd.inspector.signals import send_to_wait
from chronosd.web.console.forms import Form


def send(inspector: Inspector, form: Form) -> None:
    """Sends the value of a form, if its task still sleeps in the form's wait. Raises ChronosError."""
    queue, task_id = form.get("queue"), form.get("task")
    value = _decoded(form.get("value"))
    if form.get("version") and inspector.task_versions(queue, [task_id]) != [form.get("version")]:
        raise InvalidTask("the task has ended or was replaced in the meantime")
    task = inspector.show_task(queue, task_id, brief=True)
    send_to_wait(inspector, task, form.get("name"), form.get("wait"), value)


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
