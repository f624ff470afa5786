"""Finds a task by its id, or tasks that contain a text."""

from __future__ import annotations

import time
from typing import Any

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from chronosd.client.inspector import Inspector, ListedTask
from chronosd.errors import TaskNotFound
from chronosd.task import State
from chronosd.web.console.render import in_brief, url_of_task
from chronosd.web.console.sources import Sources

_LONGEST_S = 0.15
"""All queues together."""
_EXTRA_S = 0.85
"""Added while fewer than ``_FEW`` tasks have been looked through, as with a slow or distant Redis."""
_FEW = 500
_ENOUGH = 100
_ORDER = (State.ACTIVE, State.ARCHIVED, State.RETRY, State.SCHEDULED, State.PENDING, State.COMPLETED)
"""The order of the search: first the states that people look for most."""


async def collect(sources: Sources, request: Request) -> dict[str, Any] | Response:
    """Leads to the task with this id, or shows which tasks have the text in id, kind, arguments or error."""
    text = request.query_params.get("q", "").strip()
    if not text:
        return {"q": "", "tasks": [], "unread": [], "seen": 0}
    try:
        task = await sources.ask(lambda inspector: inspector.find_task(text))
        return RedirectResponse(url_of_task(task.queue, task.id), 303)
    except TaskNotFound:
        pass  # or several queues have one: the search finds them
    stats = await sources.queues.get() or ()
    places = [(one.queue, state) for state in _ORDER for one in stats if getattr(one, state.label)]
    return {"q": text, **await sources.ask(lambda inspector: _search(inspector, places, text))}


def _search(inspector: Inspector, places: list[tuple[str, State]], text: str) -> dict[str, Any]:
    until, seen = time.monotonic() + _LONGEST_S, 0
    tasks: list[ListedTask] = []
    unread: list[tuple[str, str]] = []
    for left, (queue, state) in zip(range(len(places), 0, -1), places, strict=True):
        now = time.monotonic()
        if now > until + (_EXTRA_S if seen < _FEW else 0.0) or len(tasks) >= _ENOUGH:
            unread.append((queue, state.label))
            continue
        # time that one search does not use is left for the others
        found = inspector.search_tasks(queue, state, text=text, within_s=(until - now) / left)
        tasks += map(in_brief, found.tasks)
        seen += found.seen
        if found.next:
            unread.append((queue, state.label))
    return {"tasks": tasks, "unread": unread, "seen": seen}
