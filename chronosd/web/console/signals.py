"""Sends a signal to a task. The page that asks for confirmation has the field for its value."""

from __future__ import annotations

from chronosd.errors import InvalidTask
from chronosd.inspector.inspector import Inspector
from chronosd.inspector.signals import send_to_wait
from chronosd.web.console.forms import Form


def send(inspector: Inspector, form: Form) -> None:
    """Sends the value of a form, if its task still sleeps in the form's wait. Raises ChronosError."""
    queue, task_id = form.get("queue"), form.get("task")
    value = form.json("value")
    if form.get("version") and inspector.task_versions(queue, [task_id]) != [form.get("version")]:
        raise InvalidTask("the task has ended or was replaced in the meantime")
    task = inspector.show_task(queue, task_id, brief=True)
    send_to_wait(inspector, task, form.get("name"), form.get("wait"), value)
