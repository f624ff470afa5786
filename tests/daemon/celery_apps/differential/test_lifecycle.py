"""A daemon gives an application the lifecycle that it has under Celery, with a bare file and with ``init``'s.

`tests.support.lifecycle` describes the method.
"""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.daemon.celery_apps.differential.lifecycle_differences import ALLOWED, IN_THE_MANUAL
from tests.support.apps.celery_deployment import known_differences
from tests.support.lifecycle import events, record
from tests.support.lifecycle.cells import cells_of, compare
from tests.support.lifecycle.setups import SETUPS
from tests.support.lifecycle.systems import CelerySystem, ChronosdSystem

pytestmark = pytest.mark.timeout(900)


@pytest.fixture
def observe(setup, tmp_path, redis_url, namespace):
    """Runs the test's setup on one system, and returns its cells."""

    def run(system_class, played=events.ALL):
        name = uuid.uuid4().hex[:6]
        options = {"redis_url": redis_url, "namespace": namespace + name}
        with ExitStack() as stack:
            system = system_class(stack, tmp_path / name, SETUPS[setup], **options)
            return cells_of(events.play(system, played))

    return run


def beside_celery(observe, system_class):
    """Celery's cells and the other system's. Both run at once, because they mostly wait."""
    with ThreadPoolExecutor(1) as thread:
        celery = thread.submit(observe, CelerySystem)
        found = observe(system_class)
    return celery.result(), found


def assert_none(differences):
    if lines := [str(difference) for difference in differences]:
        pytest.fail("\n".join(lines), pytrace=False)


def unexplained(setup, differences):
    return [found for found in differences if not any(allowed.covers(setup, found) for allowed in ALLOWED)]


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
def test_a_daemon_differs_from_celery_only_for_the_listed_reasons(setup, observe):
    differences = list(compare(*beside_celery(observe, ChronosdSystem)))
    assert_none(unexplained(setup, differences))
    for allowed in ALLOWED:
        if allowed.applies_to(setup) and not allowed.may_be_absent:
            assert any(allowed.covers(setup, found) for found in differences), f"outdated: {allowed.reason}"


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["prefork-2", "threads"])
def test_celery_agrees_with_itself_where_tasks_run_side_by_side(observe):
    assert_none(compare(*beside_celery(observe, CelerySystem)))


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize("setup", record.SETUPS)
def test_a_daemon_starts_and_ends_its_processes_as_in_celerys_record(setup, observe):
    found = record.excerpt(observe(ChronosdSystem, record.EVENTS))
    assert_none(unexplained(setup, compare(record.read(record.path_of(setup)), found)))


@pytest.mark.slow
@pytest.mark.parametrize("setup", record.SETUPS)
def test_the_record_is_what_celery_does(setup, observe, tmp_path):
    stored, fresh = record.path_of(setup), tmp_path / "record"
    record.write(fresh, record.excerpt(observe(CelerySystem, record.EVENTS)))
    assert record.read(fresh) == record.read(stored), f"to accept the change, copy {fresh} to {stored}"


def test_each_difference_that_can_harm_has_a_row_in_the_manual():
    assert {allowed.row for allowed in IN_THE_MANUAL} <= known_differences()
