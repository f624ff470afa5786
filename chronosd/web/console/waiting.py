"""The tasks of all queues that sleep, or wait for a subtask or a signal.

They share the retry set with failed tasks, so they are searched for, as in ``find``.
"""

from __future__ import annotations

from typing import Any

from starlette.requests import Request

from chronosd.inspector.operations import sleeping_tasks_among
from chronosd.task import State
from chronosd.web.console.find import search_queues
from chronosd.web.console.sources import Sources


async def collect(sources: Sources, request: Request) -> dict[str, Any]:
    """A page of waiting tasks, by queue."""
    found = await search_queues(sources, request.query_params, [State.RETRY], sleeping=True)
    sleeping_tasks = await sources.ask(lambda inspector: sleeping_tasks_among(inspector, found["tasks"]))
    # ``q`` fills the field at the top
    return {**found, "text": found["q"], "q": "", "sleeping_tasks": sleeping_tasks}
