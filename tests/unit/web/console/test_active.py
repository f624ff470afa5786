"""The rows of the page of active tasks."""

from types import SimpleNamespace

from chronosd import State
from chronosd.inspector import ListedTask, RunningTask
from chronosd.web.console.active import _active


def test_a_blocked_workers_task_has_the_start_that_its_daemon_has_announced():
    task, config = ListedTask("q", State.ACTIVE, "id"), SimpleNamespace(handlers={}, timeout=60)
    announced = RunningTask("q", "1-0", started_at=100.0)
    rows = [_active(task, running, config, 107.0) for running in (announced, None)]
    assert [row.running_s for row in rows] == [7.0, None]
