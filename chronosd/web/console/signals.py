"""Sends the signal that a user has entered on the confirmation page to a waiting task."""

from __future__ import annotations

from chronosd.errors import InvalidTask
from chronosd.inspector.inspector import Inspector
from chronosd.inspector.signals import send_to_wait
from chronosd.web.console.forms import Form


def send(inspector: Inspector, form: Form) -> None:
    """Sends the form's JSON value as a signal to the task that the form names.

    Raises ChronosError if the task has left the wait for which the form was shown.
    """
    queue, task_id = form.get("queue"), form.get("task")
    value = form.json("value")
    if form.get("version") and inspector.task_versions(queue, [task_id]) != [form.get("version")]:
        raise InvalidTask("the task has ended or was replaced in the meantime")
    task = inspector.show_task(queue, task_id, brief=True)
    send_to_wait(inspector, task, form.get("name"), form.get("wait"), value)
