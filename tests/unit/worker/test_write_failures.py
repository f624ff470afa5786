"""When runs that wait for their own writes make their worker count as one that cannot fetch."""

from types import SimpleNamespace

import pytest

from chronosd.errors import BrokerUnavailable
from chronosd.supervisor.processes.worker import SupervisedWorker
from chronosd.worker import failures
from chronosd.worker.write_failures import WriteFailures

ERROR = BrokerUnavailable("not confirmed")
RUN, OTHER = object(), object()


@pytest.fixture
def error_after(monkeypatch):
    """Lets a worker report once a second, and returns what its supervisor then concludes."""
    clock = SimpleNamespace(now=1000.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(failures, "time", clock)
    supervised = SupervisedWorker(None, None, None, None, started_at=0.0)

    def after(seconds, write_failures, running, has_room=True):
        for _ in range(seconds):
            clock.now += 1
            supervised.note(write_failures.report(running, has_room=has_room))
        return supervised.fetch_error(0.0, clock.now)

    return after


def test_a_start_is_reported_from_five_seconds_after_its_failure_until_it_succeeds(error_after):
    write_failures = WriteFailures(has_one_server=True)
    write_failures.start_failed(RUN, ERROR)
    assert error_after(4, write_failures, {RUN}) == ""
    assert error_after(60, write_failures, {RUN}) == "tasks cannot start: not confirmed"
    write_failures.worked(RUN)
    assert error_after(1, write_failures, {RUN}) == ""


def test_starts_that_succeed_late_are_not_reported(error_after):
    write_failures = WriteFailures(has_one_server=True)
    for _ in range(10):
        write_failures.start_failed(RUN, ERROR)
        write_failures.start_failed(OTHER, ERROR)
        assert error_after(2, write_failures, {RUN, OTHER}) == ""
        write_failures.worked(RUN)


def test_runs_that_a_time_limit_ends_form_one_series_which_expires_after_the_last(error_after):
    write_failures = WriteFailures(has_one_server=True)
    for _ in range(7):
        write_failures.start_failed(object(), ERROR)
        error = error_after(1, write_failures, set())
    assert error
    assert error_after(11, write_failures, set()) == ""


@pytest.mark.parametrize(
    ("fail", "has_one_server"), [(WriteFailures.step_failed, True), (WriteFailures.start_failed, False)]
)
def test_steps_and_the_starts_on_one_of_several_nodes_count_only_if_they_hold_all_slots(
    error_after, fail, has_one_server
):
    write_failures = WriteFailures(has_one_server=has_one_server)
    fail(write_failures, RUN, ERROR)
    assert error_after(10, write_failures, {RUN}) == ""
    assert error_after(10, write_failures, {RUN, OTHER}, has_room=False) == ""
    assert error_after(1, write_failures, {RUN}, has_room=False).endswith("not confirmed")
