"""The names of earlier releases have their earlier meaning."""

import pytest

import chronosd
from chronosd.broker.tasks.attempts import attempt_fields, read_evidence
from chronosd.compat import crash_evidence
from chronosd.inspector import Cancellation
from chronosd.supervisor.processes.process import Exit


def test_restless_is_changed():
    assert Cancellation.RESTLESS is Cancellation("restless") is Cancellation.CHANGED


def test_the_clients_can_be_imported_from_their_earlier_module():
    from chronosd import client

    for name in ("Client", "AsyncClient", "TaskInfo"):
        assert getattr(client, name) is getattr(chronosd, name)
    assert client.Cancellation is Cancellation
    assert not hasattr(client, "Unknown")


@pytest.mark.parametrize(
    ("error", "facts"),
    [
        (
            f"crashed its worker: {Exit(None, 11)}",
            {"cause": "worker killed by signal 11 (SIGSEGV)", "signal": 11},
        ),
        (
            f"was running when its worker died: {Exit(0, None)}",
            {"cause": "worker exited with code 0", "exit_code": 0},
        ),
        ("ran past its timeout, so its worker was killed", {"signal": 9}),
        ("its lease expired", {}),
    ],
)
def test_evidence_says_how_the_worker_ended(error, facts):
    assert crash_evidence(1.5, "w", error, "") == {"at": 1.5, "worker": "w", "cause": error, **facts}


def test_evidence_has_stored_and_new_crashes_but_nothing_of_an_exception():
    attempts = [
        attempt_fields(1, 2.0, 0.1, "w", outcome, "why")["attempts"] for outcome in ("crashed", "failed")
    ]
    fields = {"attempts": b"[%b]" % b",".join(attempts), "stack": b"of the exception"}
    assert read_evidence(fields) == ()  # `task run` has reset its crashes
    fields |= {"crashes": b"2", "evidence": b'[{"signal": 6}]'}
    assert read_evidence(fields) == ({"signal": 6}, {"at": 2.0, "cause": "why", "worker": "w"})
