"""Real work on chronosd, Celery, dramatiq and taskiq: `python -m tests.bench.peers --work all`.

Each queue is started by its own command line, as its file in workload_code/ describes. Handlers record their
pid, start and end in a shared file, and all times and rates come from these records.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from pathlib import Path

import psutil
import redis

from tests.bench.latency_relay import delayed
from tests.bench.peer_setup import LIMIT_S, OURS, end, heavy_libraries, interpreter, server
from tests.bench.workload_code.shape import RECORD, Record, Shape

CODE = Path(__file__).with_name("workload_code")
RIVALS = ("celery", "dramatiq", "taskiq")
MEASURE_S = 10
VARIANTS = {"": {}, "preload": {"preload": True}, "def": {"is_async": False}}


class Trial(ExitStack):
    """One queue with one workload on a fresh server. ``path`` is the PYTHONPATH of its application.

    ``python`` is that of another installation of the queue.
    """

    def __init__(self, queue, shape, path, *, aof, python=None):
        super().__init__()
        self.shape = shape
        self.parents = []
        program = f"import work, {queue}_app as app; work.main(app)"
        self._command = [python or interpreter(queue), "-c", program]
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="peers-")))
        self._port = self.enter_context(server(self.folder, aof=aof))
        # these would lead a producer or a worker to another server
        foreign = ("CELERY_", "CHRONOSD_CONFIG", "CHRONOSD_REDIS_URL")
        self._env = {name: value for name, value in os.environ.items() if not name.startswith(foreign)}
        self._env |= {
            "PEERS_SHAPE": json.dumps(asdict(shape)),
            "PEERS_PORT": str(self._port),
            "RUNTIME_DIRECTORY": str(self.folder / "run"),
            "PYTHONPATH": os.pathsep.join(map(str, path)),
        }
        self._env["no_proxy"] = "127.0.0.1"
        self._env.pop("PYTHONDONTWRITEBYTECODE", None)

    def call(self, action, env=None):
        words = [*self._command, action]
        return subprocess.check_output(words, env=env or self._env, cwd=self.folder, timeout=LIMIT_S)

    def enqueue(self):
        self.call("enqueue")

    def start(self, round_trip_s=0):
        """Starts the workers, and returns the instant."""
        env = dict(self._env)
        if round_trip_s:
            env["PEERS_PORT"] = str(self.enter_context(delayed(self._port, round_trip_s)))
        words = [self._command[0], "-m", *json.loads(self.call("command", env))]
        started_at = time.monotonic()
        with (self.folder / "log").open("ab") as log:
            self.parent = subprocess.Popen(
                words, env=env, cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )
        self.parents.append(self.parent)
        self.callback(end, self.parent)
        return started_at

    def wait(self, condition):
        deadline = time.monotonic() + LIMIT_S
        while not condition():
            if time.monotonic() > deadline or self.parent.poll() is not None:
                log = (self.folder / "log").read_text(errors="replace")[-1500:]
                raise RuntimeError(f"the workers exited, or took more than {LIMIT_S:g} s: {log}")
            time.sleep(0.1)

    def stop(self):
        while self.parents:
            end(self.parents.pop())

    def server_pid(self):
        with redis.Redis("127.0.0.1", self._port) as client:
            return client.info("server")["process_id"]

    def pss_mib(self):
        """The memory of all workers that were started, with their parents and children."""
        return (
            sum(self.total(lambda process: process.memory_full_info().pss, parent) for parent in self.parents)
            / 2**20
        )

    def total(self, measure, parent=None):
        """A sum over all processes of one start of the queue, by default the last."""
        parent, total = psutil.Process((parent or self.parent).pid), 0
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                total += measure(process)
        return total

    def cpu_s(self):
        """Includes children that have ended."""
        return self.total(lambda process: sum(process.cpu_times()[:4]))

    def is_idle(self):
        before = self.cpu_s()
        time.sleep(2)
        return self.cpu_s() - before < 0.1


class RecordedTrial(Trial):
    """A trial of workload_code/, whose handlers keep one record for each task."""

    def __init__(self, queue, shape, *, aof):
        super().__init__(queue, shape, [CODE, heavy_libraries()] if shape.is_heavy else [CODE], aof=aof)
        (self.folder / "records").write_bytes(bytes(RECORD.size * shape.tasks))

    def records(self):
        """The tasks that have started."""
        return [Record(*one) for one in RECORD.iter_unpack((self.folder / "records").read_bytes()) if one[0]]

    def pids(self):
        return {one.pid for one in self.records()}

    def finish(self):
        """The records of all tasks, or of those that end within MEASURE_S of the first start."""
        read = (self.folder / "records").read_bytes  # cheaper than records(), beside busy workers
        self.wait(lambda: read().strip(b"\0"))
        until = time.monotonic() + MEASURE_S
        self.wait(lambda: bytes(RECORD.size) not in read() or time.monotonic() > until)
        self.wait(lambda: all(one.ended_at for one in self.records()) or time.monotonic() > until)
        return [one for one in self.records() if one.ended_at]


def backlog(trial):
    """The rate between the first and the last tenth of a backlog."""
    trial.enqueue()
    trial.start(trial.shape.round_trip_s)
    ends = sorted(one.ended_at for one in trial.finish())
    middle = ends[len(ends) // 10 : -len(ends) // 10]
    return {"tasks_per_s": (len(middle) - 1) / (middle[-1] - middle[0])}


def burst(trial):
    """Tasks arrive together at idle workers."""
    trial.start()
    trial.wait(trial.is_idle)
    trial.enqueue()
    trial.wait(lambda: sum(bool(one.ended_at) for one in trial.records()) == trial.shape.tasks)
    records = trial.records()
    return {
        "took_s": max(one.ended_at for one in records) - min(one.started_at for one in records),
        "most_per_process": max(Counter(one.pid for one in records).values()),
    }


def footprint(trial):
    """The cost until every process has started a task, PSS after 2,000 tasks, and the time from a kill to the
    first task of a new process. dramatiq has no such time: it exits when a worker dies."""
    trial.enqueue()
    started_at = trial.start()
    trial.wait(lambda: len(trial.pids()) >= trial.shape.processes)
    found = {"start_cpu_s": trial.cpu_s()}
    pids = trial.pids()

    def first_task_at(pid):
        return min(one.started_at for one in trial.records() if one.pid == pid)

    found["start_s"] = max(map(first_task_at, pids)) - started_at
    trial.wait(lambda: len(trial.records()) >= 2_000)
    found["memory_mib"] = trial.pss_mib()
    killed_at = time.monotonic()
    os.kill(min(pids), signal.SIGKILL)
    trial.wait(lambda: trial.pids() - pids or trial.parent.poll() is not None)
    for pid in trial.pids() - pids:
        found["replace_ms"] = (first_task_at(pid) - killed_at) * 1000
    return found


# name: (method, shape, queues); ratios are those of the first queue to the others
WORKLOADS = {
    "heavy": (
        footprint,
        Shape(tasks=6_000, processes=8, concurrency=1, wait_s=0.05, is_heavy=True),
        (f"{OURS} preload", OURS, *RIVALS),
    ),
    "recycle": (
        backlog,
        Shape(tasks=300, processes=8, concurrency=1, max_tasks=1, is_heavy=True),
        (f"{OURS} preload", "celery"),
    ),
    "burst": (burst, Shape(tasks=16, processes=8, compute_s=0.25), (OURS, "celery")),
    "compute": (backlog, Shape(tasks=2_000, compute_s=0.005), (OURS, *RIVALS)),
    "wait": (
        backlog,
        Shape(tasks=10_000, concurrency=100, wait_s=0.05, is_async=True),
        (OURS, f"{OURS} def", *RIVALS),
    ),
    "network": (
        backlog,
        Shape(tasks=10_000, concurrency=64, round_trip_s=0.001, is_async=True),
        (OURS, f"{OURS} def", *RIVALS),
    ),
}


def measure(workload, peers, repeat, *, aof):
    """{figure: {queue: median}} of rounds in which the queues take turns."""
    method, shape, queues = WORKLOADS[workload]
    rounds = defaultdict(lambda: defaultdict(list))
    for name in queues * repeat:
        queue, _, variant = name.partition(" ")
        if queue in (OURS, *(peers or RIVALS)):
            with RecordedTrial(queue, replace(shape, **VARIANTS[variant]), aof=aof) as trial:
                for figure, value in method(trial).items():
                    rounds[figure][name].append(value)
                    print(f"{workload}, {name}: {figure} {value:,.2f}", file=sys.stderr, flush=True)
    return medians(rounds)


def medians(rounds):
    return {
        figure: {name: round(statistics.median(values), 2) for name, values in row.items()}
        for figure, row in rounds.items()
    }


def report(found, *, as_json):
    """Prints {workload: {figure: {queue: value}}}, with the ratio of the first queue to each other."""
    if as_json:
        print(json.dumps(found, indent=1))
        return
    for workload, figures in found.items():
        for figure, row in figures.items():
            first, ours = next(iter(row.items()))
            print(f"{workload}: {figure}")
            for name, value in row.items():
                ratio = "" if name == first or not value else f"   {first} is {ours / value:.2f} times"
                print(f"  {name:{max(map(len, row))}} {value:>10,.2f}{ratio}")
