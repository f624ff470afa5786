"""A result that chronosd refuses ends the attempt, and a progress report never does."""

import asyncio
import contextlib
from decimal import Decimal

import pytest

from chronosd import Client, SkipRetry
from chronosd.broker.tasks.steps import Progress
from chronosd.handlers.outcome import Rejected, Succeeded
from chronosd.testing import RecordingClient, run
from tests.support.rigs.attempts import Attempts


def too_large():
    return "x" * (2 << 20)


def not_json():
    return object()


def other_keys():
    return {1: 2}


def other_type() -> int:
    return "many"


@pytest.mark.parametrize("scan", [too_large, not_json, other_keys, other_type])
def test_a_handler_cannot_take_a_refused_result_for_an_error_of_the_step(scan):
    merged = []

    def checks_package(task):
        with contextlib.suppress(Exception):
            task.step("scan", scan)
        merged.append(True)

    outcome = run(checks_package)
    assert (type(outcome), merged) == (Rejected, [])
    assert "step 'scan'" in outcome.error
    assert "in checks_package" in outcome.stack


def test_a_handler_that_catches_everything_is_archived_all_the_same():
    merged = []

    def handler(task):
        with contextlib.suppress(BaseException):
            task.step("scan", too_large)
        with contextlib.suppress(BaseException):
            task.step("merge", merged.append, True)

    assert (type(run(handler)), merged) == (Rejected, [])


async def gathered(*calls):
    await asyncio.gather(*calls, return_exceptions=True)


async def grouped(*calls):
    with contextlib.suppress(Exception):
        async with asyncio.TaskGroup() as group:
            for call in calls:
                group.create_task(call)


@pytest.mark.parametrize("join", [gathered, grouped])
def test_a_refusal_in_a_branch_lets_running_steps_finish_and_then_stops_the_handler(join):
    merged = []

    async def handler(task):
        await join(task.step("slow", asyncio.sleep, 0.02, 7), task.step("scan", too_large))
        merged.append(True)

    attempts = Attempts(handler)
    assert (type(attempts.one()), merged, attempts.fields["step:slow"]) == (Rejected, [], b"7")


@pytest.mark.parametrize("is_async", [False, True])
def test_an_inline_client_raises_the_refusal(is_async):
    async def gathers(task):
        await gathered(task.step("scan", too_large))

    handler = gathers if is_async else lambda task: task.step("scan", too_large)
    client = RecordingClient(inline=True, raise_errors=True, handlers={"scan": handler})
    with pytest.raises(SkipRetry, match="cannot be stored"):
        client.enqueue("scan")


def test_max_payload_raises_the_limit_of_a_result():
    client = RecordingClient(max_payload=4 << 20)
    assert run(lambda task: len(task.step("scan", too_large)), client=client) == Succeeded(b"2097152")


def test_a_test_may_give_the_value_of_a_signal_together_with_a_real_client(tmp_path):
    with Client(f"unix://{tmp_path}/no-server", timeout=1) as client:
        outcome = run(
            lambda task: task.wait_for("approval", timeout=1), steps={"approval": True}, client=client
        )
    assert outcome == Succeeded(b"true")


@pytest.mark.parametrize(
    ("args", "data", "expected", "warning"),
    [
        ((1, 2), {"mean": float("nan")}, (1, 2, None), "the data is left out"),
        ((1, 2), {7: "x"}, (1, 2, None), "the data is left out"),
        ((1, 2), ["x" * 9000], (1, 2, None), "the data is left out"),
        (({"stage": "parsing"},), None, (0, None, {"stage": "parsing"}), "pass it as data="),
        ((float("nan"), 2), 7, (0, 2, 7), "done is left out"),
        ((1, object()), None, (1, None, None), "total is left out"),
        ((Decimal(1), 2**70), None, (1, 2**70, None), None),
    ],
)
def test_a_progress_report_keeps_what_it_can_and_warns_once(args, data, expected, warning, caplog):
    def handler(task):
        for _ in range(2):
            task.progress(*args, data=data)

    attempts = Attempts(handler)
    assert attempts.one() == Succeeded()
    report = Progress.of(attempts.fields["progress"])
    assert (report.done, report.total, report.data, bool(report.at)) == (*expected, True)
    assert [warning in text for text in caplog.messages] == ([True] if warning else [])


def test_a_refusal_within_a_time_limit_is_not_reported_as_a_sleep(caplog):
    async def scans(task):
        await asyncio.wait_for(asyncio.create_task(task.step("scan", not_json)), 3600)

    assert isinstance(Attempts(scans).one(), Rejected)
    assert "sleeps inside" not in caplog.text
