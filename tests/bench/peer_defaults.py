"""Every queue on its default settings: `python -m tests.bench.peers --work defaults`.

The applications in default_code/ have sync handlers, and set only the server and a time limit. A row
such as `celery pool=gevent` names its deviations. For computing, Celery's best pool is its default, prefork.
Handlers append the start and the end of each attempt to a file, so the figures mean the same for every queue:

    started          attempts, including repeated ones
    finished         tasks whose handler returned within the time limit
    unfinished       the other tasks, including those not reached when the run was stopped
    timeouts         attempts that ran until the time limit or beyond
    killed_workers   processes that started a task and did not survive the run
    tasks_per_s      finished tasks, between the first start and the last end
    most_at_once     the most attempts in one process at one time
    most_computing   the same for the part of the attempts that computes
    took_s           the time from the first start to the last end

Every workload also reports the PSS of all the queue's processes and their children:

    start_mib        when idle before any task, measured in a separate start
    peak_mib         the highest value during the run, sampled twice a second
    after_mib        ten seconds after the last task; tasks that remain when a run is stopped are empty
    retained_mib     after_mib less start_mib

The row `baseline` is the installation of chronosd that `--baseline` names.
"""

import bisect
import json
import signal
import statistics
import subprocess
import sys
import time
from collections import Counter, defaultdict, namedtuple
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import psutil

from tests.bench.default_code.load import EVENT, Load
from tests.bench.peer_setup import OURS, libraries
from tests.bench.peer_workloads import RIVALS, Trial, medians

CODE = Path(__file__).with_name("default_code")
SAMPLE_S = 0.5
SETTLE_S = 10
BASELINE = "baseline"
TIMER_LEAD_S = 0.1
"""A queue starts its timer shortly before the handler records its start."""

Attempt = namedtuple("Attempt", "task pid started_at ended_at has_returned")


class Observer:
    """Follows the attempts, processes and memory of a trial."""

    def __init__(self, trial):
        self._trial = trial
        self._events = trial.enter_context((trial.folder / "events").open("rb"))
        self._attempts = {}
        self.finished = set()
        self.died_at = {}
        self.peak_mib = 0

    def watch(self):
        """All attempts in the order of their starts, once all tasks have finished or the run's time is up.

        An attempt without an end lasted until the death of its process, or until now.
        """
        load = self._trial.shape
        self._trial.wait(self._events.peek)
        until = time.monotonic() + load.limit_s
        while len(self.finished) < load.tasks and time.monotonic() < until:
            self.peak_mib = max(self.peak_mib, self._trial.pss_mib())
            time.sleep(SAMPLE_S)
            self._read_events()
        return self._with_ends(self._attempts)

    def watch_all(self):
        """Like `watch`, for a figure that is meaningless unless every task has finished."""
        attempts = self.watch()
        if len(self.finished) < self._trial.shape.tasks:
            raise RuntimeError(f"only {len(self.finished)} of {self._trial.shape.tasks} tasks finished")
        return attempts

    def settle(self):
        """Ends the backlog, and waits until no attempt has started or ended for SETTLE_S."""
        with (self._trial.folder / "is_over").open("r+b") as file:
            file.write(b"\1")
        events = self._trial.folder / "events"
        self._trial.wait(lambda: time.time() - events.stat().st_mtime >= SETTLE_S)

    def has_timed_out(self, attempt):
        return attempt.ended_at - attempt.started_at >= self._trial.shape.timeout_s - TIMER_LEAD_S

    def computations(self):
        """The parts of attempts that computed."""
        data = (self._trial.folder / "computations").read_bytes()
        records = map(Attempt._make, EVENT.iter_unpack(data[: len(data) - len(data) % EVENT.size]))
        return self._with_ends({(record.started_at, record.task): record for record in records})

    def _with_ends(self, attempts):
        now = time.monotonic()
        return [
            attempt._replace(ended_at=attempt.ended_at or self.died_at.get(attempt.pid, now))
            for _, attempt in sorted(attempts.items())
        ]

    def _read_events(self):
        while len(event := self._events.read(EVENT.size)) == EVENT.size:
            attempt = Attempt(*EVENT.unpack(event))
            self._attempts[attempt.started_at, attempt.task] = attempt
            if attempt.has_returned and not self.has_timed_out(attempt):
                self.finished.add(attempt.task)
        self._events.seek(self._events.tell() - len(event))  # a record that is still being written
        for pid in {attempt.pid for attempt in self._attempts.values()}:
            if not psutil.pid_exists(pid):
                self.died_at.setdefault(pid, time.monotonic())


def duration_s(attempts):
    return max(attempt.ended_at for attempt in attempts) - attempts[0].started_at


def most_at_once(attempts):
    changes = [(attempt.started_at, 1, attempt.pid) for attempt in attempts]
    changes += [(attempt.ended_at, -1, attempt.pid) for attempt in attempts]
    running, most = Counter(), 0
    for _, change, pid in sorted(changes):
        running[pid] += change
        most = max(most, running[pid])
    return most


def first_attempts(attempts):
    """Each task's first attempt, in the order of their starts."""
    first = {}
    for attempt in attempts:
        first.setdefault(attempt.task, attempt)
    return first.values()


def backlog(trial, observer):
    """The workers start with all tasks waiting."""
    trial.enqueue()
    trial.start()
    attempts = observer.watch()
    return {
        "started": len(attempts),
        "finished": len(observer.finished),
        "unfinished": trial.shape.tasks - len(observer.finished),
        "timeouts": sum(map(observer.has_timed_out, attempts)),
        "killed_workers": len(observer.died_at),
        "tasks_per_s": len(observer.finished) / duration_s(attempts),
        "most_at_once": most_at_once(attempts),
        "most_computing": most_at_once(observer.computations()),
    }


def reload(trial, observer):
    """The same backlog on a new daemon, and on the new workers of a reload."""
    trial.enqueue()
    trial.start()
    first = observer.watch_all()
    trial.parent.send_signal(signal.SIGHUP)
    trial.wait(lambda: not any(psutil.pid_exists(attempt.pid) for attempt in first))
    observer.finished.clear()
    trial.enqueue()
    second = observer.watch_all()[len(first) :]
    return {"took_s": duration_s(first), "after_reload_took_s": duration_s(second)}


def fleet(trial, observer):
    """Tasks arrive together at several idle daemons: how many each one takes."""
    daemons = []
    for _ in range(trial.shape.daemons):
        trial.start()
        trial.wait(trial.is_idle)
        daemons.append({child.pid for child in psutil.Process(trial.parent.pid).children(recursive=True)})
    trial.enqueue()
    attempts = observer.watch()
    shares = [sum(attempt.pid in pids for attempt in first_attempts(attempts)) for pids in daemons]
    return {
        "taken": sum(shares),
        "most_per_daemon": max(shares),
        "fewest_per_daemon": min(shares),
        "timeouts": sum(map(observer.has_timed_out, attempts)),
    }


def order(trial, observer):
    """For the tasks of a backlog, how many later tasks start before them."""
    trial.enqueue()
    trial.start()
    started, overtakers = [], []
    for attempt in first_attempts(observer.watch_all()):
        overtakers.append(len(started) - bisect.bisect(started, attempt.task))
        bisect.insort(started, attempt.task)
    return {
        "worst_overtaken_by": max(overtakers),
        "overtaken_by_over_300": sum(count > 300 for count in overtakers),
    }


def result_delay(trial, observer):
    """The time from the end of a handler until `result` returns."""
    trial.start()
    trial.wait(trial.is_idle)
    returned_at = json.loads(trial.call("results"))
    delays_s = [returned_at[attempt.task] - attempt.ended_at for attempt in observer.watch_all()]
    return {"median_ms": statistics.median(delays_s) * 1000, "worst_ms": max(delays_s) * 1000}


_COMPUTING = Load(tasks=130, limit_s=50, compute_every=1)
_SVD = replace(_COMPUTING, tasks=400, limit_s=6, blas_threads=0)
_GEVENT = "celery pool=gevent concurrency=128 prefetch-multiplier=64"

# name: (method, load, queues); ratios are those of the first queue to the others
WORKLOADS = {
    "computing": (backlog, _COMPUTING, (OURS, BASELINE, *RIVALS)),
    "children": (backlog, replace(_COMPUTING, in_child=True), (OURS, BASELINE, *RIVALS)),
    "waiting": (
        backlog,
        Load(tasks=10_000, limit_s=6, wait_s=0.05),
        (OURS, BASELINE, f"{OURS} concurrency=64", *RIVALS, _GEVENT),
    ),
    "mixed": (
        backlog,
        Load(tasks=2_000, limit_s=20, compute_every=50, wait_s=0.05),
        (OURS, BASELINE, *RIVALS, "celery pool=prefork concurrency=16"),
    ),
    "download": (
        backlog,
        replace(_COMPUTING, tasks=60, limit_s=30, timeout_s=8, request_s=1, memory_mib=100),
        (OURS, BASELINE, "celery"),
    ),
    "thumbnails": (
        backlog,
        replace(_COMPUTING, tasks=300, limit_s=20, makes_thumbnail=True),
        (OURS, BASELINE, "celery"),
    ),
    "numpy": (backlog, _SVD, (OURS, BASELINE, "celery")),
    "numpy-one-thread": (backlog, replace(_SVD, blas_threads=1), (OURS, BASELINE, "celery")),
    "arrays": (
        backlog,
        replace(_COMPUTING, tasks=400, limit_s=20, uses_arrays=True),
        (OURS, BASELINE, "celery"),
    ),
    "pandas": (
        backlog,
        replace(_COMPUTING, tasks=200, limit_s=20, uses_pandas=True),
        (OURS, BASELINE, "celery"),
    ),
    "holding": (backlog, Load(tasks=400, limit_s=20, wait_s=1, held_mib=30), (OURS, BASELINE, *RIVALS)),
    "requests": (
        backlog,
        Load(tasks=8_000, limit_s=15, request_s=0.08),
        (OURS, BASELINE, f"{OURS} concurrency=64"),
    ),
    "long-waits": (reload, Load(tasks=200, limit_s=60, wait_s=2), (OURS, BASELINE)),
    "empty": (backlog, Load(tasks=100_000, limit_s=15), (OURS, BASELINE)),
    "fleet": (fleet, replace(_COMPUTING, tasks=64, daemons=4), (OURS, BASELINE)),
    "order": (
        order,
        Load(tasks=10_000, limit_s=60, wait_s=0.5, wait_every=40),
        (OURS, BASELINE, f"{OURS} concurrency=4"),
    ),
    "result": (result_delay, Load(tasks=15, limit_s=10, wait_s=0.7), (OURS, BASELINE)),
}


@contextmanager
def slow_server(delay_s):
    """Yields its URL; without a delay, there is no server."""
    if not delay_s:
        yield ""
        return
    words = [sys.executable, CODE / "slow_server.py", str(delay_s)]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as server:
        try:
            yield server.stdout.readline().strip()
        finally:
            server.kill()


def idle_mib(trial):
    """The memory of workers without tasks. They are stopped again: a backlog must meet new workers."""
    for _ in range(trial.shape.daemons):
        trial.start()
        trial.wait(trial.is_idle)
    memory_mib = trial.pss_mib()
    trial.stop()
    return memory_mib


def run_trial(method, name, load, baseline, *, aof):
    queue, *options = name.split()
    queue, python = (OURS, baseline) if queue == BASELINE else (queue, None)
    path = [CODE]
    if load.request_s or load.makes_thumbnail or load.blas_threads is not None:
        path.append(libraries("real-work", ("requests", "pillow", "numpy")))
    if load.uses_arrays or load.uses_pandas:
        path.append(libraries("frames", ("pandas",)))
    with slow_server(load.request_s) as url:
        load = replace(load, options=tuple(options), url=url)
        with Trial(queue, load, path, aof=aof, python=python) as trial:
            (trial.folder / "is_over").write_bytes(b"\0")
            start_mib = idle_mib(trial)
            observer = Observer(trial)
            figures = method(trial, observer)
            observer.settle()
            after_mib = trial.pss_mib()
    return figures | {
        "start_mib": start_mib,
        "peak_mib": max(observer.peak_mib, after_mib),
        "after_mib": after_mib,
        "retained_mib": after_mib - start_mib,
    }


def measure(workload, peers, repeat, *, aof, scale=1, baseline=None):
    """{figure: {queue: median}} of rounds in which the queues take turns."""
    method, load, queues = WORKLOADS[workload]
    load = replace(load, tasks=max(round(load.tasks * scale), 1), limit_s=load.limit_s * max(scale, 1))
    chosen = {OURS, *(peers or RIVALS), *([BASELINE] if baseline else [])}
    rounds = defaultdict(lambda: defaultdict(list))
    for name in queues * repeat:
        if name.split()[0] in chosen:
            figures = run_trial(method, name, load, baseline, aof=aof)
            for figure, value in figures.items():
                rounds[figure][name].append(value)
            line = ", ".join(f"{figure} {round(value, 2)}" for figure, value in figures.items())
            print(f"{workload}, {name}: {line}", file=sys.stderr, flush=True)
    return medians(rounds)
