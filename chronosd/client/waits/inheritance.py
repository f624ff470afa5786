"""Gives the tasks of a child the key and the priority of their parent, so that a tenant's limits cover them.

No key is inherited into an ordered queue. There the child would wait for a parent that holds the key, and
siblings would run one at a time.
"""

from collections.abc import Collection
from copy import copy
from dataclasses import replace
from typing import Any

from chronosd.broker.tasks.options import Flow
from chronosd.client.workflows import Chain, WorkflowTask
from chronosd.task import Task


def inheriting(part: Any, parent: Task[Any], ordered_queues: Collection[str]) -> Any:
    """Copies a workflow or task, and gives each task the parent's key and priority unless it sets its own."""
    if isinstance(part, WorkflowTask):
        flow = part.flow or Flow()
        if parent.key and "key" not in part.stated and part.message.queue not in ordered_queues:
            flow = flow._replace(key=flow.key or parent.key)
        if "priority" not in part.stated:
            flow = flow._replace(priority=flow.priority or parent.priority)
        return replace(part, flow=flow) if any(flow) else part
    part = copy(part)
    if isinstance(part, Chain):
        part.tasks = [inheriting(link, parent, ordered_queues) for link in part.tasks]
    else:
        part.members = [inheriting(member, parent, ordered_queues) for member in part.members]
        part.callback = part.callback and inheriting(part.callback, parent, ordered_queues)
    return part
