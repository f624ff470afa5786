"""A burst under `celery worker --autoscale=8,1`, and with the file that `init --celery` writes for it.

Each task waits for half a second, and a worker keeps 20 MiB after its first task. The burst lasts from the
first call of `delay` to the end of the last task. The systems take turns at it, and are then idle together.
"""

import time
from contextlib import ExitStack

from tests.bench.celery_costs.memory import NO_BACKEND, applications, initial_keys, memory_mib
from tests.bench.celery_costs.sending import Rows
from tests.bench.celery_trial import Installation, Trial, family
from tests.bench.peer_setup import OURS

COMMAND = "celery -A shop worker --autoscale=8,1"
TASKS = 80
SETTLE_S = 5
IDLE_S = 60


def of_applications(empty: Installation, *, is_quick: bool) -> Rows:
    for application, installation in applications(empty, is_quick=is_quick):
        for title, row in of_deployments(installation, is_quick=is_quick):
            yield f"{title}, {application}", row


def of_deployments(installation: Installation, *, is_quick: bool) -> Rows:
    keys = initial_keys(installation, COMMAND)
    deployments = {
        "celery": ("celery", keys),
        OURS: (OURS, keys),
        f"{OURS} without min_workers": (OURS, keys | {"min_workers": None}),
    }
    before, seconds, after, ended = {}, {}, {}, {}
    with ExitStack() as stack:
        for name, (side, own_keys) in deployments.items():
            trial = stack.enter_context(Trial(side, NO_BACKEND, own_keys, installation=installation))
            parent = trial.start(COMMAND if trial.is_celery else "chronosd run", "a")
            trial.call("work.delay(0)")
            trial.wait(lambda trial=trial: trial.starts("work"))
            time.sleep(0 if is_quick else SETTLE_S)
            before[name] = memory_mib(family(parent))
            seconds[name] = run_burst(trial, 2 if is_quick else TASKS)
            ended[name] = parent, time.monotonic()
        for name, (parent, ended_at) in ended.items():
            time.sleep(0 if is_quick else max(ended_at + IDLE_S - time.monotonic(), 0))
            after[name] = memory_mib(family(parent))
    yield "MiB before a burst", before
    yield "seconds for the burst", seconds
    yield "MiB a minute after it", after


def run_burst(trial: Trial, tasks: int) -> float:
    trial.call(f"ledger.write('start', 'burst')\nfor _ in range({tasks}): render.delay()")
    trial.wait(lambda: len(trial.starts("rendered")) == tasks)
    return trial.starts("rendered")[-1] - trial.starts("burst")[0]
