"""A quick selection of the kill, reload and systemd tests, again with pools and with ``preload``.

``pytest tests/daemon -k "killed or reload or systemd" --shape pools+preload`` runs all of them that way.
"""

import pytest

from tests.daemon.recovery import test_finished, test_killed_daemon
from tests.daemon.reload import test_reload_code
from tests.daemon.systemd import test_systemd_life
from tests.support.daemons import shapes


@pytest.fixture(autouse=True, params=["pools", "preload"])
def shape(request, monkeypatch):
    monkeypatch.setattr(shapes, "current", request.param)
    return request.param


@pytest.fixture
def ack_rounds():
    return 4


def test_a_daemon_has_the_shape(daemon, shape):
    status = daemon().start().ask("status")
    assert ("main" in status["pools"], bool(status["templates"])) == (shape == "pools", shape == "preload")


test_killed_worker = test_finished.test_a_worker_killed_between_return_and_acknowledgement_repeats_nothing
test_killed_supervisor = (
    test_killed_daemon.test_workers_die_with_their_supervisor_and_the_next_start_recovers_what_they_held
)
test_reloaded_module = test_reload_code.test_a_changed_module_that_the_handlers_import_is_new_as_well
test_worker_under_systemd = pytest.mark.systemd(
    test_systemd_life.test_a_killed_worker_is_replaced_and_systemd_never_learns_of_it
)
