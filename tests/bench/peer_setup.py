"""Installs other task queues, and starts and stops the processes of a comparison."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from chronosd.broker.embedded.binary import find_binary

CODE = Path(__file__).with_name("peer_code")
CACHE = Path(os.environ.get("CHRONOSD_PEERS_CACHE", Path.home() / ".cache/chronosd-peers"))
OURS = "chronosd"
LIMIT_S = 120.0


@dataclass(frozen=True)
class Peer:
    """How one is installed, and how many tasks it gets by default."""

    packages: tuple[str, ...]
    tasks: int


PEERS = {
    OURS: Peer((), 50_000),
    "bullmq": Peer(("bullmq", "ioredis"), 30_000),
    "ardiq": Peer(("ardiq", "uvloop"), 30_000),
    "dramatiq": Peer(("dramatiq[redis]", "hiredis"), 10_000),
    "taskiq": Peer(("taskiq", "taskiq-redis", "hiredis", "uvloop"), 10_000),
    "saq": Peer(("saq[redis,hiredis]", "typing_extensions", "uvloop"), 8_000),
    "arq": Peer(("arq", "hiredis", "uvloop"), 5_000),
    "celery": Peer(("celery[redis,gevent]", "hiredis"), 5_000),
    "rq": Peer(("rq", "hiredis"), 2_000),
}


def command(name: str) -> list[str]:
    """What starts a peer's program; installs the peer if it is not there yet."""
    place = CACHE / name
    if name == "bullmq":
        if not (place / "ready").exists():
            place.mkdir(parents=True, exist_ok=True)
            (place / "package.json").write_text('{"private": true, "type": "module"}')
            quietly("npm", "install", "--no-audit", "--no-fund", *PEERS[name].packages, cwd=place)
            (place / "ready").touch()
        # node looks for packages beside the program
        return ["node", str(shutil.copy(CODE / "bullmq_peer.mjs", place))]
    return [interpreter(name), str(CODE / f"{name}_peer.py")]


def interpreter(name: str) -> str:
    """The Python of a peer's environment, which is created at first use."""
    if name == OURS:
        return sys.executable
    return environment(name, PEERS[name].packages)


def environment(name: str, packages: Sequence[str]) -> str:
    """The Python of an environment with only these packages, which is created at first use."""
    place = CACHE / name
    ready = place / "ready"
    if not ready.exists() or ready.read_text() != " ".join(packages):
        quietly(sys.executable, "-m", "venv", "--clear", str(place))
        quietly(str(place / "bin/python"), "-m", "pip", "install", *packages)
        ready.write_text(" ".join(packages))
    return str(place / "bin/python")


def heavy_libraries() -> Path:
    return libraries("heavy", ("pandas", "sqlalchemy", "django"))


def libraries(name: str, packages: Sequence[str]) -> Path:
    """A directory for PYTHONPATH, so that every queue imports the same versions."""
    place = CACHE / f"{name}-{sys.implementation.cache_tag}"
    if not (place / "ready").exists():
        quietly(sys.executable, "-m", "pip", "install", "-U", "-t", str(place), *packages)
        (place / "ready").touch()
    return place


def quietly(*words: str, cwd: Path | None = None) -> None:
    """Runs a command to its end. Raises RuntimeError with what it said if it failed."""
    done = subprocess.run(words, cwd=cwd, capture_output=True, text=True, timeout=600, check=False)
    if done.returncode:
        raise RuntimeError(f"{words[0]}: {(done.stderr or done.stdout).strip()[-500:]}")


@contextmanager
def server(folder: Path, *, aof: bool, binary: Path | None = None) -> Iterator[int]:
    """A fresh server on a free port of its own; the same for every queue."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
    options = {"port": str(port), "bind": "127.0.0.1", "dir": str(folder), "save": "", "loglevel": "warning"}
    options |= {"appendonly": "yes" if aof else "no", "maxmemory-policy": "noeviction"}
    words = [word for name, value in options.items() for word in (f"--{name}", value)]
    process = subprocess.Popen([binary or find_binary(), *words], stdout=subprocess.DEVNULL)
    try:
        until = time.monotonic() + 10
        while True:
            try:
                socket.create_connection(("127.0.0.1", port), 1).close()
                break
            except OSError:
                if time.monotonic() > until or process.poll() is not None:
                    raise
                time.sleep(0.02)
        yield port
    finally:
        process.terminate()
        process.wait()


def end(worker: subprocess.Popen[bytes]) -> None:
    """Ends a worker and its children: asked first, as chronosd's workers have sessions of their own."""
    if worker.poll() is not None:
        return
    os.killpg(worker.pid, signal.SIGTERM)
    try:
        worker.wait(5)
    except subprocess.TimeoutExpired:
        os.killpg(worker.pid, signal.SIGKILL)
        worker.wait()
