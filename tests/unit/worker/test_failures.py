"""How long a worker leaves alone what fails, and when its supervisor concludes that it cannot fetch."""

from types import SimpleNamespace

import pytest

from chronosd.errors import BrokerUnavailable, ErrorClass
from chronosd.supervisor.processes.worker import SupervisedWorker
from chronosd.worker import failures
from chronosd.worker.failures import BLOCKING_READ, SERVER, SOON_S, Failures


def test_a_server_that_will_soon_be_ready_is_tried_again_soon() -> None:
    """After a failover workers slept for up to two seconds more, while clients went on."""
    waits = {}
    for trouble in (ErrorClass.RETRY, ErrorClass.RECONNECT):
        one = Failures(["default"])
        error = BrokerUnavailable("'tasks' is down", trouble=trouble)
        waits[trouble] = [one.failed(SERVER, error) for _ in range(12)][-1]
    assert waits[ErrorClass.RETRY] <= SOON_S
    assert waits[ErrorClass.RECONNECT] >= 1.0


class Reporting:
    """A worker's failures, as its supervisor sees them."""

    def __init__(self, monkeypatch):
        self.now = 1000.0
        monkeypatch.setattr(failures, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.failures = Failures(["first", "second"])
        self.supervised = SupervisedWorker(None, None, None, None, started_at=0.0)

    def fail(self, part, seconds, each_time=lambda: None):
        for _ in range(seconds):
            self.now += 1
            self.failures.failed(part, BrokerUnavailable("no answer"))
            each_time()

    def error(self, outage_at=0.0):
        self.supervised.note(self.failures.report)
        return self.supervised.fetch_error(outage_at, self.now)


@pytest.fixture
def worker(monkeypatch):
    return Reporting(monkeypatch)


@pytest.mark.parametrize("part", [SERVER, 0])
def test_a_worker_cannot_fetch_from_five_seconds_of_failures_until_a_success(worker, part):
    worker.fail(part, 5)
    assert worker.error() == ""
    worker.fail(part, 2)
    assert worker.error() == "no answer"
    worker.failures.worked(part)
    assert worker.error() == ""
    worker.fail(part, 5)
    assert worker.error() == ""


def test_an_answer_of_the_server_is_not_a_successful_fetch(worker):
    worker.fail(0, 7, lambda: worker.failures.worked(SERVER))
    assert worker.error() == "no answer"


def test_a_broken_queue_beside_a_working_one_does_not_count(worker):
    worker.fail(0, 60, lambda: worker.failures.worked(1))
    assert worker.error() == ""


def test_a_failing_blocking_read_does_not_count(worker):
    worker.fail(BLOCKING_READ, 60)
    assert worker.error() == ""


def test_a_worker_that_has_stopped_trying_is_not_reported_and_begins_a_new_series(worker):
    worker.fail(SERVER, 60)
    worker.now += 11
    assert worker.error() == ""
    worker.fail(SERVER, 1)
    assert worker.error() == ""


def test_failures_count_from_the_end_of_the_supervisor_s_own_outage(worker):
    worker.fail(SERVER, 60)
    assert (worker.error(worker.now - 4), worker.error(worker.now - 5)) == ("", "no answer")
