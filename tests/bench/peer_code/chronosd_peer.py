"""chronosd itself: the daemon with its default settings, one worker."""

import os
import sys
import tempfile
from pathlib import Path

import yaml
from common import KEPT_S, TASK, URL, arguments, main, tick, work

from chronosd import Client, current_task, handler

_FAILS_EVERY = 20
_declared = handler(retention=KEPT_S or None, retry={"base": "1ms", "cap": "1ms"})


async def empty(task):
    tick(task.args["i"])


def sync_empty(task):
    tick(task.args["i"])


@_declared
async def usual(i: int, customer: str, total: float) -> dict:
    return work(i, customer, total)


@_declared
def sync_usual(i: int, customer: str, total: float) -> dict:
    return work(i, customer, total)


@_declared
async def step(i: int, customer: str, total: float) -> dict:
    return await current_task().step("confirm", work, i, customer, total)


@_declared
def sync_step(i: int, customer: str, total: float) -> dict:
    return current_task().step("confirm", work, i, customer, total)


def _fail_at_times(i):
    if i % _FAILS_EVERY == 0 and current_task().attempt == 1:
        raise ConnectionError("the provider is busy")


@_declared
async def failing(i: int, customer: str, total: float) -> dict:
    _fail_at_times(i)
    return work(i, customer, total)


@_declared
def sync_failing(i: int, customer: str, total: float) -> dict:
    _fail_at_times(i)
    return work(i, customer, total)


_NAME = "sync_" * bool(os.environ["PEERS_SYNC"]) + (TASK if TASK in globals() else "usual")


def enqueue(count):
    def options(i):
        order = {"key": f"tenant {i % 100}", "priority": 1 + i % 3} if TASK == "keyed" else {}
        return order | ({"retention": KEPT_S} if KEPT_S else {})

    with Client(URL, namespace="bench", timeout=60) as client:
        client.enqueue_many(("order", arguments(i), options(i)) for i in range(count))


def worker(concurrency):
    folder = Path(tempfile.mkdtemp(dir=Path(os.environ["PEERS_TALLY"]).parent))
    config = {
        "namespace": "bench",
        "redis": URL,
        "pythonpath": [str(Path(__file__).parent)],
        "workers": 1,
        "concurrency": concurrency,
        "queues": {"default": 1},
        "handlers": {"order": f"chronosd_peer:{_NAME}"},
    }
    if TASK == "history":
        config["history"] = {"keep": "1d", "max_size": "8MiB"}
    (folder / "chronos.yaml").write_text(yaml.safe_dump(config))
    os.environ["RUNTIME_DIRECTORY"] = str(folder / "run")
    os.execv(sys.executable, [sys.executable, "-m", "chronosd", "run", "-c", str(folder / "chronos.yaml")])


if __name__ == "__main__":
    main(enqueue, worker, logs_itself=True)
