"""What ``min_workers`` changes in a worker."""

from types import SimpleNamespace

from chronosd.worker.process import utilization
from chronosd.worker.state.controls import QueueControls
from tests.support.rigs.config_text import read


def test_the_utilization_is_the_use_of_one_core_unless_a_task_runs_alone(monkeypatch):
    clocks = SimpleNamespace(process_time=iter([1, 1.5, 1.5]).__next__, monotonic=iter([10, 12, 14]).__next__)
    monkeypatch.setattr(utilization, "time", clocks)
    worker = SimpleNamespace(governor=None, computing_tasks=0, isolation=SimpleNamespace(run=None))
    meter = utilization.UtilizationMeter(worker)
    assert meter.percent() == 25
    worker.isolation.run = object()
    assert meter.percent() == 100


def test_a_worker_leaves_no_share_of_a_limit_to_workers_that_may_not_exist():
    controls = QueueControls(read("queues: [q]\nhandlers: [app]\nworkers: 8\nmin_workers: 2"), ["q"], 0.0)
    assert controls.refill(0, 8, ended=8, left=0, now=0.0) == 4
