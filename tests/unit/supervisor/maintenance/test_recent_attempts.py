"""A kind counts as failing by its latest attempts, whatever the earlier ones did."""

import pytest

from chronosd.ipc.metrics import PROCESSED
from chronosd.supervisor.maintenance.counters import Values
from chronosd.supervisor.maintenance.recent_attempts import RecentAttempts


@pytest.mark.parametrize(
    ("counts", "is_failing"),
    [
        pytest.param([(3000, 0), (1, 20), (0, 0)], True, id="an outage begins"),
        pytest.param([(0, 3000), (20, 1)], False, id="it has ended"),
        pytest.param([(50, 0), (0, 3), (0, 3)], False, id="a few failures"),
        pytest.param([(50, 50)], False, id="half fail"),
        pytest.param([(0, 2)], True, id="none has succeeded"),
    ],
)
def test_the_latest_attempts_decide_whether_a_kind_is_failing(counts, is_failing):
    recent, values = RecentAttempts(), Values()
    for number, (successes, failures) in enumerate(counts):
        values.add(PROCESSED, "q", "mail", "succeeded", n=successes)
        values.add(PROCESSED, "q", "mail", "retried", n=failures)
        (kind,) = recent.count(5.0 * number, values)
    assert kind.is_failing == is_failing


def test_expired_tasks_do_not_hide_that_every_attempt_fails():
    values = Values()
    values.add(PROCESSED, "q", "mail", "expired", n=100)
    values.add(PROCESSED, "q", "mail", "retried", n=10)
    (kind,) = RecentAttempts().count(0.0, values)
    assert (kind.is_failing, kind.started) == (True, 10)
