"""Queues of the test's own, on the session's server or on a fresh one."""

from collections.abc import Iterator

import pytest

from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.queues.bench import Bench, Bencher
from tests.support.queues.sleepers import Gatherer
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S


@pytest.fixture
def other(bencher: Bencher) -> Bench:
    """A second queue beside ``bench``."""
    return bencher("other")


@pytest.fixture
def fresh_bench(fresh_server: EmbeddedServer, namespace: str) -> Iterator[Bench]:
    """A queue on a server of the test's own, to be flushed, filled or broken."""
    runner = SyncRunner(fresh_server.url, timeout_s=LONG_S)
    with connect(fresh_server.url) as redis:
        yield Bench(redis, runner, namespace)
    runner.close()


@pytest.fixture
def client_url(bench_url: str) -> str:
    """``client`` and ``inspector`` use the database of ``bench`` and ``flow``."""
    return bench_url


@pytest.fixture
def parent(flow) -> Gatherer:
    """A task that waits for children and signals."""
    return Gatherer(flow)
