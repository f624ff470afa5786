"""A worker's state without its process."""

from collections.abc import Collection
from typing import Any

from chronosd.config.schema import Config
from chronosd.ipc.board import Board
from chronosd.worker.state.worker import WorkerState


def make_worker(
    board: Board,
    kinds: Collection[str] = (),
    *,
    namespace: str = "n",
    redis_url: str = "redis://127.0.0.1:1",
    queues: dict[str, Any] | None = None,
    **keys: Any,
) -> WorkerState:
    """Returns a `WorkerState` for the queues of a board.

    ``queues`` has the settings of the queues that need any, and ``keys`` are top-level keys of chronos.yaml.
    """
    settings = {name: (queues or {}).get(name, {}) for name in board.queues}
    config = Config.model_validate({"namespace": namespace, "queues": settings, "handlers": {}, **keys})
    return WorkerState(config, board, dict.fromkeys(kinds), redis_url)  # type: ignore[arg-type] # names count
