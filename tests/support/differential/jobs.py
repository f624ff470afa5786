"""The handlers that run generated programs, and their children."""

from __future__ import annotations

from typing import Any

from chronosd import Chain, TaskFailed, current_task, handler
from tests.support.differential.world import World

_PAUSE_S = 0.004


@handler("differential:child", max_retry=0)
async def child(ledger: str, name: str, fails: bool) -> str:
    return await _world(ledger).work(name, fails)


@handler("differential:sync", max_retry=0, retention="1h")
def run_sync(ledger: str, source: str, child_queue: str):
    with _world(ledger).noting_end():
        return _call(ledger, source, child_queue)


@handler("differential:async", max_retry=0, retention="1h")
async def run_async(ledger: str, source: str, child_queue: str):
    with _world(ledger).noting_end():
        return await _call(ledger, source, child_queue)


FUNCTIONS = (child, run_sync, run_async)


def _world(ledger: str) -> World:
    return World(ledger, current_task().id, _PAUSE_S)


def _call(ledger: str, source: str, child_queue: str) -> Any:
    def bind(name: str, fails: bool = False) -> Chain:
        return Chain().then(child.bind(ledger, name, fails), queue=child_queue)

    return _world(ledger).run(source, current_task(), bind, TaskFailed)
