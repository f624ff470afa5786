"""How long a worker leaves alone what fails."""

from __future__ import annotations

from chronosd.errors import BrokerUnavailable, ErrorClass
from chronosd.worker.failures import SERVER, SOON_S, Failures


def test_a_server_that_will_soon_be_ready_is_tried_again_soon() -> None:
    """After a failover workers slept for up to two seconds more, while clients went on."""
    waits = {}
    for trouble in (ErrorClass.RETRY, ErrorClass.RECONNECT):
        failures = Failures(["default"])
        error = BrokerUnavailable("'tasks' is down", trouble=trouble)
        waits[trouble] = [failures.failed(SERVER, error) for _ in range(12)][-1]
    assert waits[ErrorClass.RETRY] <= SOON_S
    assert waits[ErrorClass.RECONNECT] >= 1.0
