"""The cost of a producer, a backlog and idle workers: `producer`, `stored` and `idle` of tests.bench.peers.

Every queue runs in an environment that has only what its documentation tells a user to install. That includes
chronosd, because redis-py imports optional packages if it finds them. Only chronosd requires hiredis, so the
other producers are measured both without and with it. All bytecode is compiled before the first measurement.
The applications are in cost_code/.
"""

import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import redis

import chronosd
from chronosd.cli.bench.harness import cpu_s
from tests.bench.peer_setup import CACHE, LIMIT_S, OURS, end, environment, server
from tests.bench.peer_workloads import medians

CODE = Path(__file__).with_name("cost_code")
_PROJECT = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
PACKAGES = {
    OURS: _PROJECT["dependencies"],
    "dramatiq": ["dramatiq[redis]"],
    "huey": ["huey", "redis"],
    "celery": ["celery[redis]"],
}
CONSOLE_PACKAGES = _PROJECT["optional-dependencies"]["web"]
PRODUCERS = ("dramatiq", "huey", "celery")
ENQUEUES = 2_000
BACKLOG = 20_000
IDLE_QUEUES = {OURS: (1, 100, 1_000), "celery": (1, 100, 1_000), "dramatiq": (1, 100)}
"""dramatiq would need 2,000 threads for 1,000 queues."""
SETTLE_S = 5
IDLE_S = 60
"""Long enough to include the maintenance that runs once a minute."""


def write_metadata(folder):
    """For PYTHONPATH: the environments do not install chronosd itself, and a daemon asks for its version."""
    (folder / "chronosd.egg-info").write_text(f"Name: chronosd\nVersion: {_PROJECT['version']}\n")


class Application(ExitStack):
    """The application of one queue, such as `huey` or `huey hiredis`, on a fresh server."""

    def __init__(self, name, *, aof):
        super().__init__()
        queue, *extras = name.split()
        self._python = environment("-".join(["plain", queue, *extras]), [*PACKAGES[queue], *extras])
        self._module = f"{queue}_app"
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="peers-")))
        port = self.enter_context(server(self._folder, aof=aof))
        self.redis = self.enter_context(redis.Redis("127.0.0.1", port))
        self.server_pid = self.redis.info("server")["process_id"]
        write_metadata(self._folder)
        self._env = {key: value for key, value in os.environ.items() if not key.startswith("CHRONOSD_")}
        self._env |= dict.fromkeys(["PEERS_URL", "CHRONOSD_REDIS_URL"], f"redis://127.0.0.1:{port}/0")
        self._env |= {
            "RUNTIME_DIRECTORY": str(self._folder / "run"),
            "PYTHONPATH": os.pathsep.join(map(str, [CODE, Path(chronosd.__file__).parents[1], self._folder])),
            "PYTHONPYCACHEPREFIX": str(CACHE / "bytecode"),
            "PYTHONDONTWRITEBYTECODE": "",
        }

    def probe(self, *arguments):
        words = [self._python, CODE / "probe.py", self._module, *map(str, arguments)]
        return subprocess.check_output(words, env=self._env, cwd=self._folder, timeout=LIMIT_S, text=True)

    def start_worker(self, queues):
        """Returns when the worker has run one task."""
        self._env["PEERS_QUEUES"] = " ".join(["default", *(f"q{i}" for i in range(1, queues))])
        words = [self._python, "-m", *self.probe("command").split()]
        with (self._folder / "log").open("wb") as log:
            self.parent = subprocess.Popen(
                words, env=self._env, cwd=self._folder, stdout=log, stderr=log, start_new_session=True
            )
        self.callback(end, self.parent)
        self.probe("send")
        deadline = time.monotonic() + LIMIT_S
        while not (self._folder / "ran").exists():
            if time.monotonic() > deadline or self.parent.poll() is not None:
                log = (self._folder / "log").read_text(errors="replace")[-1500:]
                raise RuntimeError(f"{self._module} did not run its task: {log}")
            time.sleep(0.1)


def producer(peers, repeat, *, aof):
    """{figure: {queue: median}} of a function with three typed parameters, enqueued one call at a time."""
    names = [OURS]
    for peer in PRODUCERS:
        names += [peer, f"{peer} hiredis"] if peer in (peers or PRODUCERS) else []
    for name in names:
        with Application(name, aof=aof) as application:
            application.probe("send")  # compiles the bytecode
    rounds = defaultdict(lambda: defaultdict(list))
    for name in names * repeat:
        with Application(name, aof=aof) as application:
            for pair in application.probe("measure", ENQUEUES, application.server_pid).split():
                figure, _, value = pair.partition("=")
                rounds[figure][name].append(float(value))
    return medians(rounds)


def stored(peers, repeat, *, aof):
    """{figure: {queue: median}} of the server's memory for each task that waits in a backlog."""
    rounds = defaultdict(lambda: defaultdict(list))
    for name in [OURS, *(peers or PRODUCERS)] * repeat:
        with Application(name, aof=aof) as application:
            application.probe("send")  # loads the scripts
            before = application.redis.info("memory")["used_memory"]
            application.probe("send", BACKLOG)
            after = application.redis.info("memory")["used_memory"]
            rounds["bytes_per_task"][name].append((after - before) / BACKLOG)
    return medians(rounds)


class IdleMeter:
    """Counts from its creation the commands of a server, and the CPU time of the server and a process tree.

    Executed commands include those that scripts call.
    """

    def __init__(self, client, parent_pid):
        parent = psutil.Process(parent_pid)
        self._client = client
        self._workers = [process.pid for process in [parent, *parent.children(recursive=True)]]
        self._server = [client.info("server")["process_id"]]
        self._began = self._totals()

    def _totals(self):
        commands = self._client.info("stats")["total_commands_processed"]
        return time.monotonic(), commands, cpu_s(self._workers), cpu_s(self._server)

    def read(self):
        seconds, commands, workers_s, server_s = (
            now - began for now, began in zip(self._totals(), self._began, strict=True)
        )
        return {
            "executed_commands_per_s": (commands - 1) / seconds,  # without the meter's own INFO
            "workers_cpu_percent": workers_s / seconds * 100,
            "server_cpu_percent": server_s / seconds * 100,
        }


def sent_commands_per_s(client, seconds):
    """Counts the commands that clients send. MONITOR slows the server, so it must not overlap a meter."""
    address = client.get_connection_kwargs()
    with socket.create_connection((address["host"], address["port"]), seconds + LIMIT_S) as connection:
        connection.sendall(b"MONITOR\r\n")
        last = threading.Timer(seconds, connection.sendall, [b"QUIT\r\n"])
        last.start()
        with connection.makefile("rb") as lines:
            # +1700000000.000000 [0 127.0.0.1:50000] "PING", with `lua` as the address for a script's calls
            return sum(b"[0 127." in line[:30] and b'] "QUIT"' not in line for line in lines) / seconds


def idle(peers, repeat, *, aof):
    """{figure: {queue: median}} of one idle worker process with its parent. All run at the same time."""
    rounds = defaultdict(lambda: defaultdict(list))
    for _ in range(repeat):
        with ExitStack() as stack:
            running = {}
            for name, sizes in IDLE_QUEUES.items():
                for queues in sizes if name in (OURS, *(peers or IDLE_QUEUES)) else ():
                    running[name, queues] = stack.enter_context(Application(name, aof=aof))
                    running[name, queues].start_worker(queues)
            print(f"idle: measuring twice for {IDLE_S} s", file=sys.stderr, flush=True)
            time.sleep(SETTLE_S)
            meters = {key: IdleMeter(app.redis, app.parent.pid) for key, app in running.items()}
            time.sleep(IDLE_S)
            found = {key: meter.read() for key, meter in meters.items()}
            with ThreadPoolExecutor(len(running)) as threads:
                sent = threads.map(lambda app: sent_commands_per_s(app.redis, IDLE_S), running.values())
            for (name, queues), rate in zip(running, sent, strict=True):
                for figure, value in {"sent_commands_per_s": rate, **found[name, queues]}.items():
                    rounds[f"{figure}, queues={queues}"][name].append(value)
    return medians(rounds)
