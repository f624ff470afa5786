"""One kind: its attempts, failures and run time over time, its errors, its options and its latest records."""

from __future__ import annotations

import asyncio
import time
from typing import Any

from starlette.requests import Request

from chronosd.inspector.describe import declared_options
from chronosd.inspector.history import LiveHistory
from chronosd.web.console import dead, ended, history
from chronosd.web.console.render import decode
from chronosd.web.console.sorting import table
from chronosd.web.console.sources import Sources, hours_in

_GROUPS = 20
_QUEUES = 100
_RECORDS = 10
_SEARCH_S = 0.05
"""Short, because each refresh searches again. The page History searches to the end."""


async def collect(sources: Sources, request: Request) -> dict[str, Any]:
    """Everything that is known of the kind in the URL."""
    kind, hours = decode(request.path_params["kind"]), hours_in(request.query_params)
    live, letters, published, examined, queues, records = await asyncio.gather(
        sources.history[hours].get(),
        sources.dead_letters.get(),
        sources.kinds.get(),
        sources.examination.get(),
        sources.queues.get(),
        ended.search(sources, {"kind": kind}, "", _RECORDS, within_s=_SEARCH_S),
    )
    if live is None and (error := sources.history[hours].error):
        raise error
    groups = [group for group in letters.groups if group.kinds == (kind,)] if letters else []
    retry_queues = [queue.queue for queue in queues or () if queue.retry]
    retries = [
        finding
        for finding in (examined.findings if examined else ())
        if finding.code in ("failing", "retrying")
        and finding.kinds == (kind,)
        and finding.queue in retry_queues
    ]
    return {
        **records,
        "kind": kind,
        "is_listed": kind in sources.listed_kinds,
        "hours": hours,
        "links": table((), str, {}, {}),
        "is_read": live is not None,
        "charts": history.of_kind(live or LiveHistory(), kind, time.time()),
        "retries": retries[:_GROUPS],
        "retry_queues": retry_queues[:_QUEUES],
        "found": letters,
        "groups": dead.with_last_day(groups[:_GROUPS]),
        "reasons": len(groups),
        "are_kinds_read": published is not None,
        "options": declared_options(published[kind]) if published and kind in published else None,
    }
