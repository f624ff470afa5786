"""Faults of Redis, one after the other on one daemon: it goes on by itself after each.

While a fault lasts, every loop logs it once and waits; nothing spins. Faults that need more than this, such
as lost replies, a server that was killed, stopped or is full, have tests of their own.
"""

import contextlib
import os
import shutil
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
from redis import Redis

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from tests.support.daemons.daemon import Daemon
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until

LASTS_S = 0.8
MAX_CPU = 0.4
"""The share of a core that the daemon may use meanwhile."""


@contextmanager
def setting(redis: Redis, name: str, value: Any) -> Iterator[None]:
    before = redis.config_get(name)[name]
    redis.config_set(name, value)
    yield
    redis.config_set(name, before)


@contextmanager
def replica(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """READONLY, or MASTERDOWN for reads."""
    redis.execute_command("REPLICAOF", "127.0.0.1", "1")
    yield
    redis.execute_command("REPLICAOF", "NO", "ONE")


@contextmanager
def without_replicas(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """NOREPLICAS for every write."""
    with setting(redis, "min-replicas-to-write", 1):
        yield


@contextmanager
def full_disk(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """MISCONF for every write, because a snapshot has failed."""
    snapshot = Path(os.fsdecode(redis.config_get("dir")["dir"])) / "dump.rdb"
    snapshot.unlink(missing_ok=True)
    (snapshot / "in the way").mkdir(parents=True)
    with setting(redis, "save", "3600 1"):
        redis.bgsave()
        wait_until(lambda: redis.info("persistence")["rdb_last_bgsave_status"] == "err")
        yield
    shutil.rmtree(snapshot)


@contextmanager
def too_many_clients(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    with setting(redis, "maxclients", 1):
        redis.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        yield


@contextmanager
def slow_script(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """BUSY, once it has run for a moment."""

    def run() -> None:
        with contextlib.suppress(Exception), connect(proxy.upstream) as other:
            other.eval("while true do end", 0)

    with setting(redis, "lua-time-limit", 50):
        thread = threading.Thread(target=run)
        thread.start()
        yield
        redis.script_kill()
        thread.join()


@contextmanager
def half_open(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    proxy.mode = "half-open"
    yield
    proxy.mode = "pass"


@contextmanager
def late(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    proxy.mode = "delay"
    yield
    proxy.mode = "pass"


@contextmanager
def loading(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """LOADING for about a second."""
    # it looks at its clients every 2 MiB, and waits so many microseconds for each key
    redis.mset({f"filler{i}": os.urandom(1 << 18) for i in range(70)})
    with setting(redis, "key-load-delay", 10_000):
        thread = threading.Thread(target=redis.execute_command, args=["DEBUG", "RELOAD"])
        thread.start()
        yield
        thread.join()


@contextmanager
def foreign_keys(redis: Redis, proxy: Proxy, keys: Namespace) -> Iterator[None]:
    """WRONGTYPE for what all queues share."""
    names = [keys.queues, keys.paused, keys.daemons]
    redis.delete(*names)
    redis.mset(dict.fromkeys(names, "of another program"))
    yield
    redis.delete(*names)


FAULTS = [
    loading,
    foreign_keys,
    replica,
    without_replicas,
    full_disk,
    too_many_clients,
    slow_script,
    half_open,
    late,
]


def test_after_every_fault_of_redis_the_daemon_goes_on_by_itself(
    daemon: Callable[..., Daemon], fresh_server: EmbeddedServer, namespace: str
) -> None:
    with Proxy(fresh_server.url) as proxy, connect(fresh_server.url) as redis:
        one = daemon(redis_url=proxy.url, workers=2, retry={"base": "100ms", "cap": "300ms"}).start()
        for fault in FAULTS:
            logged, cpu, began_at = len(one.log_records()), cpu_s(one), time.monotonic()
            with fault(redis, proxy, Namespace(namespace)):
                time.sleep(LASTS_S)
                share = (cpu_s(one) - cpu) / (time.monotonic() - began_at)
            with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
                ids = {client.enqueue("count", {"fail": 1}, delay=delay).id for delay in (None, 0.1)}
            wait_until(
                lambda ids=ids: set(one.ledger.ends()) >= ids,  # type: ignore[misc]
                what=f"tasks after {fault.__name__}:\n{one.log_tail()}",
            )
            warned = Counter(part_of(record) for record in one.log_records()[logged:] if is_warning(record))
            assert max(warned.values(), default=0) <= 2, f"{fault.__name__} is logged over and over: {warned}"
            assert share < MAX_CPU, f"{fault.__name__} makes it spin"
        assert one.stop() == 0


def is_warning(record: dict[str, Any]) -> bool:
    return record["level"] in ("warning", "error") and "task_id" not in record


def part_of(record: dict[str, Any]) -> tuple[str, ...]:
    """What a record is about. On a slow machine a server that loads first times out, and then says so."""
    return tuple(str(record.get(name)) for name in ("event", "loop", "queue", "worker", "where", "error"))


def cpu_s(one: Daemon) -> float:
    """The processor time of all its processes."""
    times = [process.cpu_times() for process in [psutil.Process(one.pid), *one.children()]]
    return sum(each.user + each.system for each in times)
