"""The CPU time and memory of an idle deployment, with the file that `chronosd init --celery` writes.

Both systems run beat, and chronosd also its console. Their workers have run some tasks, and one periodic task
is due every hour. The figures are for all processes except the server. The systems are measured at the same
time, so that both meet the same load of the host. The console is unvisited until the last measurement.
"""

import time
from contextlib import ExitStack

from chronosd.cli.bench.harness import cpu_s
from tests.bench.celery_costs.memory import NO_BACKEND, initial_keys, memory_mib, open_console, run_tasks
from tests.bench.celery_costs.sending import Rows
from tests.bench.celery_trial import Installation, Trial, family
from tests.bench.peer_setup import OURS

WORKERS = (2, 4)
SETTLE_S = 10
WINDOW_S = 60
"""The longest interval of a daemon's regular work."""

_SETTINGS = NO_BACKEND | {"beat_schedule": {"hourly": {"task": "shop.notify", "schedule": 3600}}}


def of_deployments(installations: dict[str, Installation], *, is_quick: bool) -> Rows:
    """``installations`` has those of chronosd, by name."""
    for workers in WORKERS[:1] if is_quick else WORKERS:
        command = f"celery -A shop worker -B -c {workers}"
        with ExitStack() as stack:
            parents, trials = {}, {}
            for name, installation in {"celery": installations[OURS], **installations}.items():
                side, keys = "celery" if name == "celery" else OURS, initial_keys(installation, command)
                trial = stack.enter_context(Trial(side, _SETTINGS, keys, installation=installation))
                parents[name] = trial.start(command if trial.is_celery else "chronosd run", "a")
                run_tasks(trial, workers)
                trials[name] = trial
            time.sleep(0 if is_quick else SETTLE_S)
            families = {name: family(parent) for name, parent in parents.items()}
            rates = cpu_ms_per_second(families, 2 if is_quick else WINDOW_S)
            sizes = {name: memory_mib(processes) for name, processes in families.items()}
            for name in installations:
                open_console(trials[name])
            opened = {name: memory_mib(family(parent)) for name, parent in parents.items()}
        yield f"CPU ms per second, {workers} idle workers", rates
        yield f"MiB, {workers} idle workers", sizes
        yield f"MiB, {workers} idle workers, once the console has been opened", opened


def cpu_ms_per_second(families, window_s):
    def spent_s():
        return {name: cpu_s([process.pid for process in processes]) for name, processes in families.items()}

    before = spent_s()
    time.sleep(window_s)
    return {name: 1000 * (after - before[name]) / window_s for name, after in spent_s().items()}
