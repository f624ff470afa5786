"""For how long closed TLS handshakes are retried."""

import pytest

from chronosd.broker.connection import handshake
from chronosd.broker.connection.handshake import ClosedHandshakes, HandshakeClosed

CASES = {
    "an outage": ([(100, 0), (101, 0), (103, 0), (110, 0)], [True, True, False, False]),
    "a server that answers other calls": ([(100, 99), (103, 102), (106, 105)], [True, True, True]),
    "a rare call after an outage": ([(100, 0), (103, 0), (3600, 0)], [True, False, True]),
}
"""The times of each closed handshake and of the last answer before it, and whether it is retried."""


@pytest.mark.parametrize("case", CASES)
def test_retries_end_unless_the_server_answers(monkeypatch, case):
    times, expected = CASES[case]
    monkeypatch.setattr(handshake, "monotonic", iter([now for now, _ in times]).__next__)
    series = ClosedHandshakes()
    assert [series.may_be_full(HandshakeClosed(), answered_at) for _, answered_at in times] == expected
