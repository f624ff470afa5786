"""Runs an application on Celery or on chronosd, for tests.bench.celery_faults and celery_costs."""

import json
import os
import shlex
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil
import redis
import yaml

from tests.bench.peer_setup import OURS, server
from tests.support.apps.ledger import VARIABLE, Ledger
from tests.support.paths import CHECKOUT
from tests.support.processes import wait_gone
from tests.support.waiting import LONG_S

CODE = Path(__file__).with_name("fault_code")


@dataclass(frozen=True)
class Installation:
    """An interpreter, and the PYTHONPATH on which it finds chronosd and the application `shop`."""

    python: str
    path: tuple[Path, ...]


FAULTY_SHOP = Installation(sys.executable, (CODE, CHECKOUT))


@contextmanager
def tcp_server(folder, binary=None):
    with server(folder, aof=False, binary=binary) as port:
        yield f"redis://127.0.0.1:{port}/0"


class Trial(ExitStack):
    """One deployment on a fresh server, which is the broker and the result backend.

    Args:
        side: `celery` or `chronosd`.
        settings: the application's settings.
        keys: further keys of chronos.yaml.
        installation: what the workers and producers run.
        serve: a context manager that runs the server in a folder, and yields its URL.
    """

    def __init__(self, side, settings, keys, *, installation=FAULTY_SHOP, serve=tcp_server):
        super().__init__()
        self.is_celery, self._settings, self._keys = side != OURS, settings, {"workers": 1} | keys
        self._installation, self._serve = installation, serve
        self._running = []

    def __enter__(self):
        with ExitStack() as stack:
            self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trial-")))
            self.url = stack.enter_context(self._serve(self.folder))
            self.redis = stack.enter_context(redis.Redis.from_url(self.url))
            self.ledger = Ledger(self.folder / "ledger")
            self.push(stack.pop_all())
        return self

    def _prepare(self, name, broker_url):
        """Writes the folder of one host. Returns the options for starting a process there."""
        folder = self.folder / name
        folder.mkdir(exist_ok=True)
        settings = {"broker_url": _for_celery(broker_url), "result_backend": _for_celery(self.url)}
        settings |= self._settings
        if not self.is_celery:
            settings["broker_transport"] = "chronosd.contrib.celery:Transport"
            settings["broker_url"] = broker_url  # the prefix `redis+` would override the transport
            keys = {"celery": "shop:app", "redis": broker_url, "queues": ["celery"]}
            (folder / "chronos.yaml").write_text(yaml.safe_dump(keys | self._keys))
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": os.pathsep.join(map(str, self._installation.path)),
            "RUNTIME_DIRECTORY": str(folder / "run"),
            "TMPDIR": str(folder),
            "SHOP_SETTINGS": json.dumps(settings),
            VARIABLE: str(self.ledger.path),
        }
        return {"cwd": folder, "env": env}

    def call(self, code):
        """Runs code in a producer, which has the application's names. Returns what it has printed."""
        words = [self._installation.python, "-c", f"from shop import *\n{code}"]
        options = self._prepare("producer", self.url)
        done = subprocess.run(words, capture_output=True, text=True, timeout=LONG_S, check=False, **options)
        if done.returncode:
            raise RuntimeError(f"the producer failed: {done.stderr[-1500:]}")
        return done.stdout.strip()

    def output(self, command, host):
        """Runs a command to its end, and returns what it has printed."""
        words = [self._installation.python, "-m", *shlex.split(command)]
        return subprocess.check_output(
            words, text=True, timeout=LONG_S, **self._prepare(host, self.url)
        ).strip()

    def start_worker(self, host="a", broker_url=None):
        """Starts `celery worker` or a daemon, with as many processes for tasks as the key `workers` says."""
        celery = f"celery -A shop worker -c {self._keys['workers']} -n celery@{host}"
        return self.start(celery if self.is_celery else "chronosd run", host, broker_url)

    def start(self, command, host, broker_url=None, **streams):
        options = self._prepare(host, broker_url or self.url)
        with (self.folder / "log").open("ab") as log:
            words = [self._installation.python, "-m", *shlex.split(command)]
            options |= {"stdout": log, "stderr": log, **streams}
            process = self.enter_context(subprocess.Popen(words, start_new_session=True, **options))
        self._running.append(process)
        self.callback(self.kill, process)
        return process

    def stop(self, process):
        """A warm shutdown."""
        self._running.remove(process)
        process.terminate()
        process.wait(LONG_S)

    def kill(self, process):
        """Kills a process with its descendants, as the failure of its host would."""
        if process in self._running:
            self._running.remove(process)
        if process.poll() is None:
            psutil.Process(process.pid).suspend()  # or it would replace its children
            members = family(process)
            for member in members:
                with suppress(psutil.NoSuchProcess):
                    member.kill()
            process.wait()
            wait_gone([member.pid for member in members])

    def starts(self, name):
        """The times at which the tasks or processes of this name have started, by the monotonic clock."""
        return [entry.at_ns / 1e9 for entry in self.ledger.entries("start") if entry.id == name]

    def outcome(self, task_id):
        """What the result backend has of a task, once that is final; otherwise None."""
        stored = json.loads(self.redis.get(f"celery-task-meta-{task_id}") or "{}")
        return stored if stored.get("status") in ("SUCCESS", "FAILURE", "REVOKED") else None

    def watch(self, seconds, until=lambda: False):
        """Returns the value of `until` as soon as it is true, or else after that time."""
        ends_at = time.monotonic() + seconds
        while not (value := until()) and time.monotonic() < ends_at:
            if any(process.poll() is not None for process in self._running):
                self.fail("a process exited")
            time.sleep(0.05)
        return value

    def wait(self, condition):
        """Waits for something that must happen on both sides."""
        return self.watch(LONG_S, condition) or self.fail(f"{condition.__qualname__} stayed false")

    def settle(self, read, seconds):
        """Waits until the value of `read` has not changed for that time, and returns it."""
        value = read()
        while self.watch(seconds, lambda last=value: read() != last):
            value = read()
        return value

    def fail(self, reason):
        raise RuntimeError(f"{reason}: {(self.folder / 'log').read_text()[-1500:]}")


def _for_celery(url):
    return url.replace("unix://", "redis+socket://")


def family(process):
    parent = psutil.Process(process.pid)
    return [parent, *parent.children(recursive=True)]
