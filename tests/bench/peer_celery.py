"""One Celery application on chronosd and on Celery's worker: `python -m tests.bench.peers --work celery`.

Both run workload_code/unchanged_app.py in the same environment, which has only Celery, its Redis transport,
gevent and chronosd's dependencies. Both have their defaults, except for the options in a row's name, and
start with all tasks waiting. The server is the broker and, except in `celery-empty`, also the result backend.

    tasks_per_s      after a warm-up, until nine tenths of the tasks have ended or for MEASURE_S
    workers_cpu_us   the CPU time of all the worker's processes for each task, in that period
    total_cpu_us     the same, with the server's CPU time
    memory_mib       the PSS of all the worker's processes at the end of that period

The row `baseline` is the first row again, with the source of the chronosd that `--baseline` names.
"""

import subprocess
import sys
import tempfile
import time
from collections import defaultdict, namedtuple
from dataclasses import replace
from pathlib import Path

import psutil

import chronosd
from chronosd.cli.bench.harness import cpu_s
from tests.bench.peer_costs import PACKAGES, write_metadata
from tests.bench.peer_defaults import BASELINE
from tests.bench.peer_setup import OURS, environment
from tests.bench.peer_workloads import CODE, MEASURE_S, Trial, medians
from tests.bench.workload_code.shape import RECORD, Shape

RIVALS = ("celery",)
_THREADS = "celery pool=threads concurrency=128"
_ON_DEFAULTS = (OURS, "celery")
_WAITING = Shape(tasks=10_000, wait_s=0.05, stores_results=True)

# name: (shape, workers); ratios are those of the first worker to the others
WORKLOADS = {
    "celery-empty": (Shape(tasks=10_000), _ON_DEFAULTS),
    "celery-results": (Shape(tasks=6_000, stores_results=True), _ON_DEFAULTS),
    "celery-computing": (Shape(tasks=2_000, compute_s=0.005, stores_results=True), _ON_DEFAULTS),
    "celery-waiting": (replace(_WAITING, tasks=300), _ON_DEFAULTS),
    "celery-waiting-auto": (
        _WAITING,
        (f"{OURS} concurrency=auto", "celery", _THREADS, f"{_THREADS} prefetch-multiplier=64"),
    ),
    "celery-gevent": (
        replace(_WAITING, wait_s=0.5),
        (
            f"{OURS} workers=1 concurrency=500 worker_pool=gevent",
            "celery pool=gevent concurrency=500",
            "celery pool=gevent concurrency=500 prefetch-multiplier=64",
        ),
    ),
}

Sample = namedtuple("Sample", "at ended workers_cpu_s server_cpu_s")


def ended(trial):
    return sum(bool(record[-1]) for record in RECORD.iter_unpack((trial.folder / "records").read_bytes()))


def sample(trial, server_pid):
    parent = psutil.Process(trial.parent.pid)
    pids = [process.pid for process in [parent, *parent.children(recursive=True)]]
    workers_s, server_s = cpu_s(pids), cpu_s([server_pid])
    return Sample(time.monotonic(), ended(trial), workers_s, server_s)


def backlog(trial):
    tasks, server_pid = trial.shape.tasks, trial.server_pid()
    trial.enqueue()
    trial.start()
    trial.wait(lambda: ended(trial))
    warm_at = time.monotonic() + MEASURE_S / 5  # a slow worker would need long for its first tenth
    trial.wait(lambda: ended(trial) >= tasks * 0.1 or time.monotonic() > warm_at)
    first = sample(trial, server_pid)
    trial.wait(lambda: ended(trial) >= tasks * 0.9 or time.monotonic() > first.at + MEASURE_S)
    last = sample(trial, server_pid)
    if last.ended == tasks:
        print("the backlog ended before the measurement, so the rate is too low", file=sys.stderr)
    seconds, count, workers_s, server_s = (now - then for now, then in zip(last, first, strict=True))
    if not count:
        raise RuntimeError("no task ended during the measurement; raise --scale")
    return {
        "tasks_per_s": count / seconds,
        "workers_cpu_us": workers_s / count * 1e6,
        "total_cpu_us": (workers_s + server_s) / count * 1e6,
        "memory_mib": trial.pss_mib(),
    }


def package_of(python):
    words = [python, "-P", "-c", "import chronosd; print(chronosd.__path__[0])"]
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout.strip()


def dependencies(baseline):
    """The requirements of this chronosd, and of the one that the interpreter `baseline` has, if any."""
    if not baseline:
        return PACKAGES[OURS]
    code = "from importlib.metadata import requires; print(*requires('chronosd'), sep='\\n')"
    lines = subprocess.check_output([baseline, "-P", "-c", code], text=True).splitlines()
    return [*PACKAGES[OURS], *(line for line in lines if "extra ==" not in line)]


def run_trial(shape, python, package, *, aof):
    with tempfile.TemporaryDirectory(prefix="peers-") as metadata:
        write_metadata(Path(metadata))
        Path(metadata, "chronosd").symlink_to(package)
        with Trial("unchanged", shape, [CODE, metadata], aof=aof, python=python) as trial:
            (trial.folder / "records").write_bytes(bytes(RECORD.size * shape.tasks))
            return backlog(trial)


def measure(workload, peers, repeat, *, aof, scale=1, baseline=None):
    """{figure: {worker: median}} of rounds in which the workers take turns."""
    shape, workers = WORKLOADS[workload]
    shape = replace(shape, tasks=max(round(shape.tasks * scale), 20))
    rounds = defaultdict(lambda: defaultdict(list))
    python = environment("chronosd-celery-gevent", [*dependencies(baseline), *PACKAGES["celery"], "gevent"])
    rows = {name: (name, chronosd.__path__[0]) for name in workers}
    if baseline:
        rows[BASELINE] = workers[0], package_of(baseline)
    for name, (worker, package) in [*rows.items()] * repeat:
        if worker.split()[0] in (OURS, *(peers or RIVALS)):
            figures = run_trial(replace(shape, worker=worker), python, package, aof=aof)
            for figure, value in figures.items():
                rounds[figure][name].append(value)
            line = ", ".join(f"{figure} {value:,.1f}" for figure, value in figures.items())
            print(f"{workload}, {name}: {line}", file=sys.stderr, flush=True)
    return medians(rounds)
