"""The memory of workers and of web processes, for an empty application and for a Django project.

A sum is the PSS without mapped files, whose share would depend on the machine's other processes. The private
memory of a web process is its USS. chronosd has the keys that `chronosd init --celery` writes, but the
console only where the output says so, and then it has been opened.

A full garbage collection writes to the objects that a process shares with its parent, unless they are frozen.
When the first one occurs depends on the application, so memory is measured both before and after one.
"""

import signal
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from urllib.request import HTTPCookieProcessor, ProxyHandler, build_opener

import psutil
import yaml

from chronosd.cli.bench.latency import private_mib
from tests.bench.celery_costs import django_project
from tests.bench.celery_costs.sending import Rows
from tests.bench.celery_trial import Installation, Trial, family
from tests.bench.peer_setup import OURS
from tests.support.waiting import LONG_S

WORKERS = (2, 4, 8, 16)
WEB_PROCESSES = 4
TASKS_PER_PROCESS = 100
NO_BACKEND = {"result_backend": None}


def applications(empty: Installation, *, is_quick: bool) -> Iterator[tuple[str, Installation]]:
    if not is_quick:
        yield "empty", empty
    with tempfile.TemporaryDirectory(prefix="costs-") as folder:
        django_project.create(empty.python, Path(folder), apps=1 if is_quick else django_project.APPS)
        yield "Django", replace(empty, path=(Path(folder), *empty.path))


def initial_keys(installation: Installation, command: str = "celery -A shop worker") -> dict[str, Any]:
    """The keys that `init --celery` writes, except the server's address."""
    with Trial("celery", NO_BACKEND, {}, installation=installation) as trial:
        if trial.start(f"chronosd init --celery '{command}'", "init").wait(LONG_S):
            trial.fail("init failed")
        keys = yaml.safe_load((trial.folder / "init/chronos.yaml").read_text())
    del keys["redis"]
    return keys


def memory_mib(processes: list[psutil.Process]) -> float:
    total_kib = 0
    for process in processes:
        lines = Path(f"/proc/{process.pid}/smaps_rollup").read_text().splitlines()
        total_kib += sum(int(line.split()[1]) for line in lines if line.startswith(("Pss_Anon", "Pss_Shmem")))
    return total_kib / 1024


def mean_private_mib(processes: list[psutil.Process]) -> float:
    return sum(private_mib(process.pid) for process in processes) / len(processes)


def run_tasks(trial: Trial, workers: int) -> None:
    tasks = workers * TASKS_PER_PROCESS
    trial.wait(lambda: len(trial.starts("worker")) == workers)
    trial.call(f"for number in range({tasks}): work.delay(number)")
    trial.wait(lambda: len(trial.starts("work")) == tasks)


def open_console(trial: Trial) -> None:
    """Logs in to the daemon's console, and loads the overview."""
    link = trial.output("chronosd console", "a")
    with build_opener(ProxyHandler({}), HTTPCookieProcessor()).open(link, timeout=LONG_S) as page:
        if b"Dead letters" not in page.read():
            trial.fail("the login failed")


def run_workers(trial: Trial, workers: int, *, has_console: bool) -> dict[str, float]:
    parent = trial.start_worker()
    run_tasks(trial, workers)
    if has_console:
        open_console(trial)
    after_tasks = memory_mib(family(parent))
    trial.call(f"for _ in range({workers}): collect.delay({workers})")
    trial.wait(lambda: len(trial.starts("collected")) == workers)
    return {"after tasks": after_tasks, "after a collection": memory_mib(family(parent))}


def of_workers(empty: Installation, *, is_quick: bool) -> Rows:
    """All processes of `celery worker` or of the daemon together."""
    for application, installation in applications(empty, is_quick=is_quick):
        keys = initial_keys(installation)
        console = {"http": keys.pop("http")}
        for workers in WORKERS[:1] if is_quick else WORKERS:
            keys["workers"] = workers
            deployments = {
                "celery": ("celery", NO_BACKEND, keys),
                "celery with gc.freeze": ("celery", NO_BACKEND | {"shop_freezes": True}, keys),
                OURS: (OURS, NO_BACKEND, keys),
            }
            if workers == WORKERS[0]:
                deployments[f"{OURS} with the console"] = OURS, NO_BACKEND, keys | console
            rows = defaultdict(dict)
            for name, deployment in deployments.items():
                with Trial(*deployment, installation=installation) as trial:
                    for moment, mib in run_workers(trial, workers, has_console="console" in name).items():
                        rows[moment][name] = mib
            for moment, row in rows.items():
                yield f"MiB of {workers} workers {moment}, {application}", row


def run_web_server(trial: Trial, preload: str) -> dict[str, float]:
    parent = trial.start(f"web_server {preload} {WEB_PROCESSES} {TASKS_PER_PROCESS}", "web")
    trial.wait(lambda: len(trial.starts("served")) == WEB_PROCESSES)
    children = family(parent)[1:]
    after_tasks = mean_private_mib(children)
    for child in children:
        child.send_signal(signal.SIGUSR1)
    trial.wait(lambda: len(trial.starts("collected")) == WEB_PROCESSES)
    return {
        "private MiB of a web process after tasks": after_tasks,
        "private MiB of a web process after a collection": mean_private_mib(children),
        f"MiB of {WEB_PROCESSES} web processes and their parent after it": memory_mib(family(parent)),
    }


def of_web_processes(empty: Installation, *, is_quick: bool) -> Rows:
    for application, installation in applications(empty, is_quick=is_quick):
        keys = initial_keys(installation)
        for preload in ["frozen"] if is_quick else ["nothing", "application", "client", "frozen"]:
            rows = defaultdict(dict)
            for side in ("celery", OURS):
                with Trial(side, NO_BACKEND, keys, installation=installation) as trial:
                    for figure, mib in run_web_server(trial, preload).items():
                        rows[figure][side] = mib
            for figure, row in rows.items():
                yield f"{figure}, {application}, preload={preload}", row
