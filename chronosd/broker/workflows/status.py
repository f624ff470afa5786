"""The public values that describe a chain or group, and the structure of its ids."""

from __future__ import annotations

import re
from dataclasses import asdict, dataclass
from typing import Any, Literal

from chronosd.errors import TaskNotFound
from chronosd.task import FINAL_SETS, State

WorkflowState = Literal["running", "blocked", "cancelled", "failed", "finished"]

LIVE = frozenset(state.label for state in State if state not in FINAL_SETS)
SUCCEEDED = frozenset({"completed", "ended"})
"""Two sets of values of `WorkflowPart.state`."""

_ID = re.compile(
    r"(?P<root>[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})(?::(?P<link>[0-9]{1,5}))?"
    r"(?::(?P<callback>cb)|:m(?P<member>[0-9]{1,5})(?::(?P<step>[0-9]{1,5}))?)?"
)


def workflow_id(any_id: str) -> str:
    """The UUID from which an id is derived; empty if no workflow can have that id."""
    match = _ID.fullmatch(any_id)
    return match["root"] if match else ""


def checked_workflow_id(any_id: str) -> str:
    """`workflow_id`; raises TaskNotFound if there is none."""
    if not (root := workflow_id(any_id)):
        raise TaskNotFound(f"expected the id of a chain, a group or one of their tasks, got {any_id[:100]!r}")
    return root


def position_of(task_id: str) -> tuple[int, bool, int, int]:
    """Its link, whether it is a callback, its member, and its link in that member's chain; -1 for none."""
    match = _ID.fullmatch(task_id)
    assert match is not None
    link, member, step = match.group("link", "member", "step")
    return int(link or 0), bool(match["callback"]), int(member or -1), int(step or -1)


@dataclass(frozen=True, slots=True)
class WorkflowPart:
    """One task of a `Workflow`."""

    id: str
    state: str
    """The label of its `State`. If it is not stored: ``waiting`` for earlier tasks, ``cancelled`` or deleted,
    ``discarded`` after its failure, ``pending`` on its way to a node of a cluster, or ``ended``: it has
    succeeded and is not kept. A task that chronos-go or version 0.3 has deleted also counts as ended."""
    kind: str = ""
    """Empty, like ``queue``, if the workflow has no record and no stored task names it."""
    queue: str = ""
    error: str = ""
    """The last error in the states retry and archived."""
    is_stored: bool = False

    @property
    def link(self) -> int:
        """Its position in the chain, or its group's, from 0."""
        return position_of(self.id)[0]

    @property
    def member(self) -> int | None:
        """Its index in its group, which the tasks of a chain in a group share; None if it is no member."""
        index = position_of(self.id)[2]
        return None if index < 0 else index

    @property
    def is_callback(self) -> bool:
        """Whether it is the callback of a group."""
        return position_of(self.id)[1]

    @property
    def is_sleeping(self) -> bool:
        """Whether it is in the state retry because it sleeps or waits, and not because it has failed."""
        return self.state == "retry" and not self.error


@dataclass(frozen=True, slots=True)
class Workflow:
    """A chain or group at one instant."""

    id: str
    state: WorkflowState
    """``blocked``: nothing runs until the tasks in ``blocked_by`` are run again. ``cancelled``: as a whole,
    or because a task that it needs was deleted. ``failed``: its last task has failed with ``discard``."""
    tasks: tuple[WorkflowPart, ...]
    """In the order of the chain; in a group the members, then the callback."""
    blocked_by: tuple[WorkflowPart, ...] = ()
    """The dead letters without which it cannot finish, even if other tasks still run."""
    parent_id: str = ""
    """The task that has enqueued it with `Task.run`; empty, like ``parent_queue``, for other workflows."""
    parent_queue: str = ""

    def to_json(self) -> dict[str, Any]:
        """Only JSON values: a view can return it as it is."""
        tasks = [
            {**asdict(task), "link": task.link, "member": task.member, "is_callback": task.is_callback}
            for task in self.tasks
        ]
        blocked_by = [task.id for task in self.blocked_by]
        parent = {"parent_id": self.parent_id, "parent_queue": self.parent_queue}
        return {"id": self.id, "state": self.state, "blocked_by": blocked_by, "tasks": tasks, **parent}
