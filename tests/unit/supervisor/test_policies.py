"""What the supervisor decides without anybody's help: restarts, settlements, grace."""

import signal
from pathlib import Path
from typing import Any

import pytest

from chronosd.broker.tasks.decide import Action
from chronosd.ipc.board import BoardRow, RowState
from chronosd.supervisor.backoff import Backoff
from chronosd.supervisor.maintenance.grace_period import GracePeriod
from chronosd.supervisor.processes.blame import Reason, decide_settlement, load_settlement
from chronosd.supervisor.processes.process import Exit

KILLED = Exit(None, signal.SIGKILL)
SEGFAULT = Exit(None, signal.SIGSEGV)


def slot(index: int, state: RowState, deadline_ns: int = 0) -> BoardRow:
    return BoardRow(index, state, f"{index}-0", "q", 1, 1, deadline_ns)


RAN_PAST = "ran past its timeout, so its worker was killed"
BLOCKED = "blocked its event loop, so its worker was killed"
BOARD = [
    slot(0, RowState.CLAIMED),
    slot(1, RowState.RUNNING),
    slot(2, RowState.RUNNING, deadline_ns=50),
    slot(3, RowState.SUCCEEDED),
    slot(4, RowState.FINISHING),
]


def actions(*args: object, **options: object) -> list[Action]:
    settlement = decide_settlement(BOARD, *args, **{"now_ns": 100, **options})  # type: ignore[arg-type]
    return [settlement.actions["q", f"{index}-0"] for index in range(5)]


def test_a_death_of_its_own_charges_what_ran_and_acknowledges_what_had_succeeded() -> None:
    assert actions(KILLED, None) == [
        Action.REQUEUE_UNSTARTED,
        Action.CHARGE,
        Action.CHARGE,
        Action.COMPLETE,
        Action.REQUEUE,
    ]


def test_a_fault_charges_only_the_coroutine_that_was_being_stepped() -> None:
    """The others were handed back as if one of them might have done it: beside several tasks that crash, a
    good one was charged after its third return."""
    assert actions(SEGFAULT, None, current=BOARD[2])[:3] == [
        Action.REQUEUE_UNCOUNTED,
        Action.REQUEUE_UNCOUNTED,
        Action.CHARGE,
    ]


def test_a_fault_in_no_coroutine_charges_all_that_ran() -> None:
    assert actions(SEGFAULT, None)[1:3] == [Action.CHARGE, Action.CHARGE]


def test_a_kill_from_outside_says_nothing_about_the_coroutine_being_stepped() -> None:
    assert actions(KILLED, None, current=BOARD[2])[1:3] == [Action.CHARGE, Action.CHARGE]


@pytest.mark.parametrize("reason", [Reason.STOP, Reason.QUIT])
def test_a_stop_charges_nobody_but_a_task_past_its_own_deadline(reason: Reason) -> None:
    assert actions(KILLED, reason) == [
        Action.REQUEUE_UNCOUNTED,
        Action.REQUEUE_UNCOUNTED,
        Action.CHARGE,
        Action.COMPLETE,
        Action.REQUEUE_UNCOUNTED,
    ]


@pytest.mark.parametrize("reason", [Reason.OVERRUN, Reason.STALL])
def test_an_overrun_charges_the_task_that_overran_and_no_sibling(reason: Reason) -> None:
    assert actions(KILLED, reason, blamed=[("q", "1-0")])[1:3] == [Action.CHARGE, Action.REQUEUE_UNCOUNTED]


@pytest.mark.parametrize(
    ("exit_", "reason", "options", "culprits"),
    [
        (SEGFAULT, None, {"current": BOARD[1]}, {1: "crashed its worker: killed by signal 11 (SIGSEGV)"}),
        (SEGFAULT, None, {}, {}),
        (KILLED, None, {"current": BOARD[1]}, {}),
        (
            KILLED,
            Reason.OVERRUN,
            {"blamed": [("q", "2-0")]},
            {2: RAN_PAST},
        ),
        (KILLED, Reason.STOP, {}, {2: RAN_PAST}),
        (
            KILLED,
            Reason.STALL,
            {"blamed": [("q", "1-0")]},
            {1: BLOCKED},
        ),
        (KILLED, Reason.CANCEL, {}, {2: RAN_PAST}),
    ],
)
def test_a_task_is_the_cause_only_where_that_is_known(
    exit_: Exit, reason: Reason | None, options: dict[str, Any], culprits: dict[int, str]
) -> None:
    """Of every task that had run in a dead worker it was said that it had taken it down."""
    settlement = decide_settlement(BOARD, exit_, reason, now_ns=100, **options)
    assert settlement.culprits == {("q", f"{index}-0"): error for index, error in culprits.items()}
    assert set(settlement.ran_s) == {("q", "1-0"), ("q", "2-0")}


def test_what_is_pending_but_not_on_the_board_goes_back_uncharged() -> None:
    assert decide_settlement([], KILLED, None, now_ns=1).otherwise is Action.REQUEUE_UNSTARTED
    assert decide_settlement([], KILLED, Reason.STOP, now_ns=1).otherwise is Action.REQUEUE_UNCOUNTED


def test_the_cause_names_signal_exit_code_and_reason() -> None:
    assert decide_settlement([], KILLED, None, now_ns=1).cause == "killed by signal 9 (SIGKILL)"
    assert decide_settlement([], Exit(3, None), None, now_ns=1).cause == "exited with code 3"
    assert decide_settlement([], KILLED, Reason.OVERRUN, now_ns=1).cause.endswith(
        ": a task ran past its timeout"
    )


def test_a_worker_that_has_done_something_is_replaced_at_once() -> None:
    backoff = Backoff()
    assert backoff.after_exit(1.0) == 0
    assert backoff.after_exit(0.1, completed=1) == 0


def test_failures_are_backed_off_exponentially_up_to_the_cap_and_a_success_resets() -> None:
    backoff = Backoff(0.1, 30.0, random=lambda: 1.0)
    delays = [backoff.after_exit(None) for _ in range(12)]
    assert delays[:4] == [0.1, 0.2, 0.4, 0.8]
    assert delays[-1] == 30.0
    backoff.after_exit(60.0)
    assert backoff.after_exit(0.5) == 0.1


def test_many_failures_overflow_nothing() -> None:
    assert Backoff(0.1, 30.0, failures=100_000).after_failure() <= 30.0


def test_grace_ends_one_length_after_the_own_leases_were_renewed() -> None:
    grace = GracePeriod(30.0)
    assert grace.is_over(0.0)
    grace.begin("an outage", 100.0)
    assert not grace.is_over(200.0), "not before the leases are renewed, however long that takes"
    grace.renewed(200.0)
    assert not grace.is_over(229.0)
    assert grace.is_over(230.0)


def test_a_renewal_without_an_outage_begins_no_grace() -> None:
    grace = GracePeriod(30.0)
    grace.renewed(10.0)
    assert grace.is_over(10.0)


def test_a_settlement_left_beside_a_board_is_read_again_as_it_was(tmp_path: Path) -> None:
    board = tmp_path / "0.1.board"
    assert load_settlement(board) is None
    settlement = decide_settlement(BOARD, KILLED, Reason.STOP, now_ns=100)
    settlement.save(board)
    left = load_settlement(board)
    assert left is not None
    assert (left.cause, left.actions, left.otherwise) == (
        settlement.cause,
        settlement.actions,
        settlement.otherwise,
    )
    assert (left.culprits, left.ran_s) == (settlement.culprits, settlement.ran_s)
    assert left.culprits
    board.with_suffix(".verdict").write_bytes(b"{}")
    assert load_settlement(board) is None


def test_a_settlement_that_an_earlier_version_left_is_carried_out(tmp_path: Path) -> None:
    """The key had been renamed: after an upgrade, tasks were charged with a crash that was none."""
    left = b'{"cause":"x","otherwise":"restore","fates":[["q","5-0","restore"]],"signal":9,"exit_code":null}'
    board = tmp_path / "0.1.board"
    board.with_suffix(".verdict").write_bytes(left)
    settlement = load_settlement(board)
    assert settlement is not None
    assert settlement.actions == {("q", "5-0"): Action.REQUEUE_UNCOUNTED}
