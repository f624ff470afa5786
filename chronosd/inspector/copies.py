"""Decides which tasks an operator may copy, and deletes the original of a copy.

A copy is a new task of a kind under ``http.enqueue``. It has another id and no steps, and no workflow waits
for it. The original is never edited.
"""

from __future__ import annotations

from chronosd.broker.admin.action_log import Action
from chronosd.broker.admin.actions import ToDelete, delete_tasks
from chronosd.broker.commands import send
from chronosd.errors import TaskNotFound
from chronosd.inspector.inspector import Inspector, TaskDetails
from chronosd.inspector.workflows import workflow_of
from chronosd.task import FINAL_SETS, State
from chronosd.values.opaque import FROM_FORM, has_opaque

_MAX_PAYLOAD = 50_000
"""The most bytes of arguments that can be copied.

Longer arguments might not fit into the console's form once they are indented and encoded.
"""


def can_copy(task: TaskDetails) -> bool:
    """Whether an operator can copy a finished task by enqueueing its arguments and key again.

    That is not possible if the copy would lose something, such as steps, headers or a workflow. The arguments
    must also be editable.
    """
    message = task.message
    if message is None or task.problem or task.state not in FINAL_SETS:
        return False
    has_done_work = task.has_steps or task.cursor is not None or task.decision in ("done", "compensated")
    is_in_workflow = message.workflow or workflow_of(task.id)
    has_headers = task.headers.keys() - {FROM_FORM}  # the form sets that header itself
    is_editable = len(message.payload) <= _MAX_PAYLOAD and not has_opaque(message.payload)
    return is_editable and not (has_done_work or is_in_workflow or has_headers)


def version_of(letter: TaskDetails) -> str:
    """Returns a string that changes when a dead letter runs again or is replaced.

    It changes even if the task fails again, and so is a dead letter once more.
    """
    failed_at = letter.attempts[-1].at if letter.attempts else None
    return f"{letter.enqueued_at} {letter.places.get(State.ARCHIVED)} {failed_at}"


def delete_original(inspector: Inspector, queue: str, task_id: str, version: str) -> bool:
    """Deletes a dead letter if `version_of` still returns ``version`` for it.

    Returns whether the task is gone. Raises BrokerError.
    """
    try:
        letter = inspector.show_task(queue, task_id, brief=True)
    except TaskNotFound:
        return True
    if version_of(letter) != version or not can_copy(letter):
        return False
    deletion = delete_tasks(inspector.core.namespace.queue(queue), [ToDelete(task_id, state=State.ARCHIVED)])
    (word,) = inspector.core.drive(send(deletion))
    if word == "deleted":
        inspector._log(Action("task rm", queue, task=task_id))
    return word in ("deleted", "absent")
