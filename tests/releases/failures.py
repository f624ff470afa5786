"""The part of `stored` that needs 0.7.0: compensations, failed clean-ups, expected types, bodies of errors.

Each function adds the right outcome to ``expected``.
"""

from chronosd import State
from tests.releases.durable import put_task, wait_for_state
from tests.releases.replays import assert_stored


def begin(client, inspector, expected):
    """Needs a worker."""
    show_failures(client, inspector)
    expected["effects"] += [f"compensated: {step}" for step in ("charge", "release")]
    expected["effects"] += [f"failed clean-up: {step}" for step in ("reserve", "release", "mail")]

    assert_stored(client, "picky", '"expects"')
    expected["expects"] = inspector.find_task("picky").waits[0].expects

    put_task(client, inspector, "reads a body", "body_reader")
    assert_stored(client, "reads a body", "req-7", "x" * 10_000)
    expected["results"]["reads a body"] = ["req-7", "3600", 10_000]
    expected["effects"] += ["reads a body: call", "reads a body: throttled"]


def show_failures(client, inspector):
    """Also for `observed`: a dead letter that has compensated, and one whose clean-up has failed."""
    put_task(client, inspector, "compensated", "compensator", state=State.ARCHIVED)
    assert_stored(client, "compensated", "!compensated")

    put_task(client, inspector, "failed clean-up", "failing_holder")
    client.cancel("failed clean-up")
    wait_for_state(inspector, "failed clean-up", State.ARCHIVED)
    assert_stored(client, "failed clean-up", "!cancelled", "not before the upgrade")
