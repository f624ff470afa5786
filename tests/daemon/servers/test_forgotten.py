"""The server comes back without its newest writes: what runs ends well, although Redis does not know it."""

import os
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chronosd import Chain, Client
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import Daemon
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.waiting import wait_until

GONE = "task is not in redis: another worker has ended it, or redis has lost it"
LEASE_S = 2.0
LEASES = {"recover_min_idle": "2s", "heartbeat_interval": "300ms"}


@pytest.fixture
def client_url(fresh_server: EmbeddedServer) -> str:
    return fresh_server.url


@pytest.fixture
def view(fresh_server: EmbeddedServer, namespace: str) -> Iterator[QueueView]:
    with connect(fresh_server.url) as one:
        yield QueueView(one, namespace)


class Past:
    """What a server had on its disk at one moment."""

    def __init__(self, server: EmbeddedServer, kept: Path) -> None:
        self._server = server
        self._kept = kept
        shutil.copytree(server.state_dir / "appendonlydir", kept)

    def restore(self, meanwhile: Callable[[], object] = lambda: None) -> None:
        """The server's host crashes; what the server starts with is what it had on its disk then."""
        self._server.kill()
        meanwhile()
        shutil.rmtree(self._server.state_dir / "appendonlydir")
        shutil.copytree(self._kept, self._server.state_dir / "appendonlydir")
        self._server.start()


def test_what_runs_while_the_server_loses_its_newest_writes_ends_and_is_told_once(
    daemon: Callable[..., Daemon],
    fresh_server: EmbeddedServer,
    client: Client,
    view: QueueView,
    tmp_path: Path,
) -> None:
    """Its entries were not pending any more, which was taken for a takeover by others: every running task was
    cancelled half-way, and no other worker ever had it. The server is away for longer than a lease lasts."""
    one = daemon(redis_url=fresh_server.url, workers=2, concurrency=16, **LEASES).start()
    past = Past(fresh_server, tmp_path / "past")
    succeeded: dict[str, list[str]] = {}
    failed: dict[str, list[str]] = {}
    brief: list[str] = []
    for args in ({"until": "soon"}, {"until": "later"}):
        chain = Chain().then("count", args).then("noop", {})
        some = {
            client.enqueue("count", args).id: [],
            client.enqueue("sync", args).id: [],
            client.enqueue("count", args, retention="1h").id: ["result"],
            client.enqueue_chain(chain).first.id: ["what follows it"],
        }
        brief = brief or list(some)
        succeeded |= some
        failed[client.enqueue("count", args | {"fail": 1}).id] = ["next attempt"]
        failed[client.enqueue("sync", args | {"fail": 1}, max_retry=0).id] = ["dead letter"]
    wait_until(lambda: len(one.ledger.starts()) == 12, what="all of them running")

    def some_end() -> None:
        # A result sent before the worker notices the crash may have been stored, so it is not reported.
        wait_until(lambda: {record.get("worker") for record in one.log_records("redis failed")} >= {0, 1})
        (one.directory / "soon").touch()
        wait_until(lambda: one.ledger.ends() == Counter(brief), what="the end of some")
        time.sleep(LEASE_S)

    past.restore(some_end)
    time.sleep(1.0)  # three heartbeats, none of which finds a lease
    (one.directory / "later").touch()
    wait_until(lambda: one.ledger.ends() == Counter(succeeded.keys()), what=f"the others:\n{one.log_tail()}")
    wait_until(lambda: len(one.log_records(GONE)) >= 12, what=one.log_tail())
    told = one.log_records(GONE)
    assert len(told) == 12
    assert {t["task_id"]: t["not_written"] for t in told if t["outcome"] == "succeeded"} == succeeded
    assert {t["task_id"]: t["not_written"] for t in told if t["outcome"] == "failed"} == failed
    assert {t["kind"] for t in told} == {"count", "sync"}
    assert one.log_records("lease lost") == one.log_records("leases lost") == []
    assert view.bodies() == set(), "nothing is written"
    assert view.unfinished() == 0
    after = client.enqueue("count", {}).id
    wait_until(lambda: one.ledger.ends()[after] == 1, what="a task after that")
    assert one.stop() == 0


def test_what_the_server_hands_out_again_after_losing_its_newest_writes_is_cancelled_elsewhere(
    daemon: Callable[..., Daemon],
    fresh_server: EmbeddedServer,
    client: Client,
    view: QueueView,
    tmp_path: Path,
) -> None:
    """Only the delivery was lost: the task waits, and whichever worker gets it, it ends once."""
    ids = [client.enqueue("count", {"sleep": 5}).id for _ in range(8)]
    past = Past(fresh_server, tmp_path / "past")
    one = daemon(redis_url=fresh_server.url, workers=2, concurrency=8, **LEASES).start()
    wait_until(lambda: one.ledger.starts() == Counter(ids), what="all of them running")
    past.restore()
    view.wait_finished()
    assert one.ledger.ends() == Counter(ids)
    assert one.log_records(GONE) == []
    assert one.stop() == 0


def test_a_flushed_server_cancels_nothing_and_a_worker_that_dies_then_is_told_of(
    daemon: Callable[..., Daemon], fresh_server: EmbeddedServer, client: Client, view: QueueView
) -> None:
    """What its worker ran is in nobody's hands any more: the log has to say so, for Redis cannot."""
    one = daemon(redis_url=fresh_server.url, workers=1, concurrency=4, **LEASES).start()
    ends, dies = client.enqueue("count", {"sleep": 3}).id, client.enqueue("count", {"sleep": 600}).id
    wait_until(lambda: len(one.ledger.starts()) == 2, what="both running")
    view.redis.flushall()
    wait_until(lambda: one.ledger.ends()[ends], what=one.log_tail())
    (told,) = wait_until(lambda: one.log_records(GONE), what=one.log_tail())
    assert told["task_id"] == ends
    (pid,) = one.worker_pids()
    os.kill(pid, signal.SIGKILL)
    missing = "tasks of a dead worker are not pending: another worker has them, or redis has lost them"
    (told,) = wait_until(lambda: one.log_records(missing), what=one.log_tail())
    assert told["count"] == 1
    assert one.ledger.starts()[dies] == 1
    assert one.stop() == 0
