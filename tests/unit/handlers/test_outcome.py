"""What handlers return and raise, as outcomes: every exception ends in a safe, bounded text."""

import asyncio
import os
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from chronosd.broker.message import MAX_MESSAGE_BYTES, MAX_PAYLOAD, Message, encode
from chronosd.errors import RateLimited, RetryIn, SkipRetry
from chronosd.handlers.frames import MAX_STACK, clean, frame
from chronosd.handlers.outcome import (
    MAX_DELAY_S,
    MAX_ERROR,
    MIN_DELAY_S,
    SUCCEEDED,
    Failed,
    Postponed,
    Rejected,
    Succeeded,
    describe,
    from_exception,
    from_result,
    result_limit,
    safe_str,
    stack_of,
)
from chronosd.task import State


class BrokenStrError(Exception):
    def __str__(self) -> str:
        raise ValueError("broken")


class HugeStrError(Exception):
    def __str__(self) -> str:
        return "x" * 50_000_000

    def __repr__(self) -> str:
        return "x" * 50_000_000


class NeedsMoreError(Exception):
    def __init__(self, code: int, reason: str) -> None:
        super().__init__(code)
        self.reason = reason


class NotEvenIsinstanceError(Exception):
    @property
    def __class__(self) -> type:
        raise RuntimeError("no class")


class EvilText(str):
    def __getitem__(self, index: Any) -> str:
        raise RuntimeError("no items")

    def encode(self, *args: Any, **kwargs: Any) -> bytes:
        raise RuntimeError("no bytes")


class EvilStrError(Exception):
    def __str__(self) -> str:
        return EvilText("fine")


def deep_group(depth: int) -> BaseExceptionGroup[Any]:
    exc: BaseException = ValueError("innermost")
    for _ in range(depth):
        exc = BaseExceptionGroup("level", [exc])
    assert isinstance(exc, BaseExceptionGroup)
    return exc


def circular() -> ValueError:
    first, second = ValueError("first"), ValueError("second")
    first.__cause__, second.__cause__ = second, first
    return first


EXCEPTIONS = [
    ValueError("plain"),
    ValueError(),
    BrokenStrError(),
    HugeStrError(),
    NeedsMoreError(1, "why"),
    EvilStrError(),
    circular(),
    ValueError("\ud800\x00\x1b[31m"),
    ValueError("é" * 10_000),
    deep_group(1000),
    ExceptionGroup("many", [ValueError(str(number)) for number in range(5000)]),
    ExceptionGroup("broken", [BrokenStrError(), HugeStrError()]),
    KeyboardInterrupt(),
    SystemExit(3),
    GeneratorExit(),
    asyncio.CancelledError(),
    StopIteration(1),
    StopAsyncIteration(),
    MemoryError(),
    RecursionError("deep"),
    SkipRetry("\udfff"),
    SkipRetry(BrokenStrError()),
    SkipRetry(),
]


@pytest.mark.parametrize("exc", EXCEPTIONS, ids=lambda exc: type(exc).__name__)
def test_every_exception_becomes_a_bounded_text_that_utf8_can_hold(exc: BaseException) -> None:
    outcome = from_exception(exc)
    assert isinstance(outcome, Failed | Rejected)
    assert 0 < len(outcome.error) <= MAX_ERROR
    outcome.error.encode("utf-8")
    assert not any(ord(char) < 32 and char not in "\n\t" for char in outcome.error)


def test_an_exception_that_breaks_isinstance_still_has_an_outcome() -> None:
    outcome = from_exception(NotEvenIsinstanceError("x"))
    assert isinstance(outcome, Failed)
    assert "NotEvenIsinstanceError" in outcome.error


def test_the_text_names_the_type_and_the_message() -> None:
    assert describe(ValueError("bad")) == "ValueError: bad"
    assert describe(ValueError()) == "ValueError"
    assert describe(asyncio.QueueFull()) == "asyncio.queues.QueueFull"
    assert describe(SystemExit(3)) == "SystemExit: 3"


def test_a_broken_str_is_said_to_be_broken() -> None:
    assert "__str__ raised ValueError" in describe(BrokenStrError())


def test_a_group_shows_its_first_leaves_and_counts_the_others() -> None:
    group = ExceptionGroup("unlucky", [ValueError("a"), KeyError("b"), OSError("c"), ValueError("d")])
    assert describe(group) == (
        "ExceptionGroup: unlucky (4 sub-exceptions): ValueError: a; KeyError: 'b'; OSError: c; and 1 more"
    )


def test_a_deep_group_shows_its_innermost_exception() -> None:
    assert "ValueError: innermost" in describe(deep_group(1000))


def test_surrogates_and_controls_are_escaped() -> None:
    assert safe_str("\ud800\x00\x1b\n") == "\\ud800\\x00\\x1b\n"


def test_skip_retry_rejects_with_its_reason() -> None:
    assert from_exception(SkipRetry("no such user")) == Rejected("no such user")
    assert from_exception(SkipRetry(ValueError("bad"))) == Rejected("ValueError: bad")
    bare = SkipRetry()
    bare.__cause__ = KeyError("user")  # raise SkipRetry from exc
    assert from_exception(bare) == Rejected("KeyError: 'user'")


def test_retry_in_postpones() -> None:
    assert from_exception(RetryIn("90s", "busy")) == Postponed(90.0, True, "busy")
    assert from_exception(RetryIn(timedelta(minutes=1), charge=False)) == Postponed(
        60.0, False, "retry in 0:01:00"
    )


@pytest.mark.parametrize(
    ("delay", "expected_s"),
    [
        (-1, MIN_DELAY_S),
        (0, MIN_DELAY_S),
        ("-5m", MIN_DELAY_S),
        (1e30, MAX_DELAY_S),
        (10**400, MAX_DELAY_S),
        (float("inf"), MAX_DELAY_S),
        (timedelta.max, MAX_DELAY_S),
    ],
)
def test_a_delay_out_of_range_is_clamped(delay: Any, expected_s: float) -> None:
    """A negative or overflowing delay meant a retry in a tight loop."""
    outcome = from_exception(RetryIn(delay))
    assert isinstance(outcome, Postponed)
    assert outcome.delay_s == expected_s


@pytest.mark.parametrize("delay", [float("nan"), None, "soon", object(), [], True])
def test_a_delay_that_is_no_duration_fails_the_attempt_instead_of_losing_the_task(delay: Any) -> None:
    outcome = from_exception(RetryIn(delay, "busy"))
    assert isinstance(outcome, Failed)
    assert "RetryIn" in outcome.error
    assert outcome.error.endswith(": busy")


def test_a_group_of_nothing_but_skip_retry_rejects() -> None:
    """A TaskGroup in the handler wraps what its children raise; the author still meant SkipRetry."""
    group = ExceptionGroup("unhandled errors in a TaskGroup", [SkipRetry("gone")])
    assert isinstance(from_exception(group), Rejected)
    assert isinstance(from_exception(ExceptionGroup("g", [SkipRetry("gone"), ValueError("x")])), Failed)


def test_a_group_of_nothing_but_retry_in_postpones_by_the_longest() -> None:
    group = ExceptionGroup("g", [RetryIn(5, charge=False), ExceptionGroup("h", [RetryIn(50, charge=False)])])
    outcome = from_exception(group)
    assert isinstance(outcome, Postponed)
    assert (outcome.delay_s, outcome.charge) == (50.0, False)


def test_none_is_success_without_a_result() -> None:
    assert from_result(None) is SUCCEEDED


def test_a_value_is_the_result_as_json() -> None:
    assert from_result({"b": 1, "a": [True]}) == Succeeded(b'{"a":[true],"b":1}')


@pytest.mark.parametrize("value", [float("nan"), 2**64, object(), {"x": {1: 2}}, "\ud800"])
def test_a_result_that_json_cannot_hold_rejects_the_task(value: Any) -> None:
    outcome = from_result(value)
    assert isinstance(outcome, Rejected)
    assert outcome.error.startswith("the result cannot be stored: ")


def test_a_result_over_one_mebibyte_rejects_the_task() -> None:
    assert isinstance(from_result("x" * (1 << 20)), Rejected)
    assert isinstance(from_result("x" * 1000), Succeeded)


def test_a_forgotten_await_is_said_to_be_one() -> None:
    async def forgotten() -> None: ...

    outcome = from_result(forgotten())
    assert isinstance(outcome, Rejected)
    assert "async def" in outcome.error


def deep(left: int) -> None:
    if left:
        deep(left - 1)
    raise KeyError("inner")


def test_a_stack_is_as_python_prints_it_the_cause_first_and_with_source_lines() -> None:
    """No log line and no command said in which line of which file a handler had failed."""

    def handler() -> None:
        try:
            deep(0)
        except KeyError as error:
            raise OSError("outer") from error

    outcome = from_exception(raised(handler))
    assert isinstance(outcome, Failed)
    assert outcome == Failed("OSError: outer. Caused by KeyError: 'inner'"), "a stack makes no other outcome"
    first, link, second = outcome.stack.split("\n\n")
    assert link == "The above exception was the direct cause of the following exception:"
    assert first.splitlines()[0] == second.splitlines()[0] == "Traceback (most recent call last):"
    assert [line.split(", in ")[-1] for line in first.splitlines()[1::2]] == [
        "handler",
        "deep",
        "KeyError: 'inner'",
    ]
    assert first.splitlines()[-2:] == ['    raise KeyError("inner")', "KeyError: 'inner'"]
    assert second.splitlines()[-2:] == ['    raise OSError("outer") from error', "OSError: outer"]


def test_the_stack_of_a_group_has_that_of_its_first_exception() -> None:
    def handler() -> None:
        raise ExceptionGroup("many", [raised(lambda: deep(0)), OSError("b")])  # type: ignore[list-item]

    stack = stack_of(raised(handler))
    assert "    raise KeyError(\"inner\")\nKeyError: 'inner'\n\nThe above exception is the first of" in stack
    assert stack.endswith("ExceptionGroup: many (2 sub-exceptions)")


def test_a_stack_is_bounded_and_ends_at_the_innermost_call() -> None:
    stack = stack_of(raised(lambda: deep(500)))
    assert stack.splitlines()[1].endswith(", in raised"), "in a task, the handler"
    assert stack.splitlines()[3].endswith(", in <lambda>"), "a recursion does not displace its caller"
    assert stack.splitlines()[5] == "  [483 calls omitted]"
    assert stack.splitlines()[-3].endswith(", in deep")
    assert stack.splitlines()[-1] == "KeyError: 'inner'"
    assert stack_of(ValueError("never raised")) == ""
    assert stack_of(NoTracebackError()) == ""


@pytest.mark.parametrize(
    "text",
    ["x" * 100_000, "\0" * 5000, "é" * 5000, "\ud800" * 5000],
    ids=["long", "control", "bytes", "surrogates"],
)
def test_no_text_makes_a_stack_longer_than_4_kb(text: str) -> None:
    def handler() -> None:
        scope: dict[str, Any] = {}
        exec(compile("def f(call): call()", text[:3000].replace("\0", "\1"), "exec"), scope)
        try:
            scope["f"](lambda: deep(30))
        except KeyError as error:
            raise OSError(text) from error

    stack = stack_of(raised(handler))
    assert 0 < len(stack.encode()) <= MAX_STACK


def test_only_regular_files_are_read_for_source_lines(tmp_path: Path) -> None:
    """Code may name any file as its own: /dev/zero has no end, and a pipe waits for a writer."""
    os.mkfifo(tmp_path / "pipe")
    for path in ("/dev/zero", str(tmp_path / "pipe"), "<string>", "\0"):
        assert frame(path, 1, "f") == clean(f'  File "{path}", line 1, in f')


def test_the_cause_of_an_exception_is_named_unless_its_message_says_it_already() -> None:
    """`raise SyncFailed("cannot sync") from error`: that Redis had refused the connection was lost."""

    def text(error: BaseException, cause: BaseException | None) -> str:
        error.__cause__ = cause
        return describe(error)

    refused = ConnectionRefusedError(111, "Connection refused")
    why = "Caused by ConnectionRefusedError: [Errno 111] Connection refused"
    assert text(OSError("cannot sync"), refused) == f"OSError: cannot sync. {why}"
    assert text(OSError("cannot sync."), refused) == f"OSError: cannot sync. {why}"
    assert text(SkipRetry("cannot sync"), refused) == f"cannot sync. {why}"
    assert text(OSError(f"cannot sync: {refused}"), refused) == f"OSError: cannot sync: {refused}"
    assert text(OSError("cannot sync"), TimeoutError()) == "OSError: cannot sync. Caused by TimeoutError"
    assert text(TimeoutError(), asyncio.CancelledError()) == "TimeoutError"
    huge = text(OSError("a" * 10_000), OSError("b" * 10_000))
    assert len(huge) <= MAX_ERROR
    assert "Caused by OSError: bbb" in huge
    loop = OSError("loop")
    assert text(loop, loop) == "OSError: loop"


def raised(call: Callable[[], object]) -> BaseException:
    try:
        call()
    except BaseException as error:
        return error
    raise AssertionError("nothing was raised")


class NoTracebackError(Exception):
    @property
    def __traceback__(self) -> None:
        raise RuntimeError("no traceback")


def test_the_largest_result_fits_into_one_message_with_the_arguments_and_the_previous_result() -> None:
    payload, workflow = b"1" * (20 << 20), {"chain_id": "c", "prev_result": "A" * (12 << 20)}
    limit = result_limit(MAX_PAYLOAD, payload, workflow)
    message = Message("c:1", "kind", "default", payload, result=b"1" * limit, workflow=workflow)
    assert limit > 14 << 20
    assert len(encode(message, State.COMPLETED)) <= MAX_MESSAGE_BYTES


NOW = 784111777 - 120
"""Two minutes before the date in the examples of RFC 9110."""


@pytest.mark.parametrize(
    ("value", "delay_s"),
    [
        ("120", 120),
        (" 120 ", 120),
        (120, 120),
        ("2m", 120),
        (timedelta(minutes=2), 120),
        ("Sun, 06 Nov 1994 08:49:37 GMT", 120),
        ("Sunday, 06-Nov-94 08:49:37 GMT", 120),
        ("Sun Nov  6 08:49:37 1994", 120),
        ("Sun, 06 Nov 1994 09:49:37 +0100", 120),
        ("Sat, 05 Nov 1994 08:49:37 GMT", 1),
        (b"120", 120),
        (b"Sun, 06 Nov 1994 08:49:37 GMT", 120),
        (datetime.fromisoformat("1994-11-06T09:49:37+01:00"), 120),
        (timedelta(seconds=-5), 1),
        ("0", 1),
        (-5, 1),
        (None, 30),
    ],
)
def test_rate_limited_reads_retry_after(value: Any, delay_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chronosd.handlers.outcome.time", SimpleNamespace(time=lambda: NOW))
    assert from_exception(RateLimited(value)) == Postponed(delay_s, False, "rate limited", hold_s=delay_s)


@pytest.mark.parametrize(
    ("value", "delay_s"),
    [
        ("1799400000", 120),
        (b"1799400000", 120),
        (1799400000.5, 120.5),
        (1799300000, 1),
        ("2027-01-08T09:20:00Z", 120),
        ("2027-01-08t09:20:00.5z", 120.5),
        ("2027-01-08T10:20:00+01:00", 120),
    ],
)
def test_rate_limited_waits_until_a_unix_or_rfc_3339_time(value, delay_s, monkeypatch):
    monkeypatch.setattr("chronosd.handlers.outcome.time", SimpleNamespace(time=lambda: 1799399880))
    assert from_exception(RateLimited(value)) == Postponed(delay_s, False, "rate limited", hold_s=delay_s)


@pytest.mark.parametrize(
    "value",
    [
        "",
        "soon",
        "Sun, 99 Nov 1994 08:49:37 GMT",
        "2027-01-08T09:00",
        1799400000000,
        10**400,
        float("nan"),
        [1],
    ],
    ids=lambda value: str(value)[:30],
)
def test_rate_limited_holds_despite_an_unreadable_delay_and_says_so(value: Any) -> None:
    outcome = from_exception(RateLimited(value, "the CRM refuses"))
    assert isinstance(outcome, Postponed)
    assert (outcome.delay_s, outcome.hold_s, outcome.charge) == (30, 30, False)
    assert outcome.error.startswith(f"the CRM refuses (the delay '{str(value)[:10]}")


def test_a_group_holds_the_queue_only_for_the_delays_of_rate_limited() -> None:
    outcome = from_exception(ExceptionGroup("", [RateLimited(5), RateLimited(9), RetryIn(600, charge=False)]))
    assert isinstance(outcome, Postponed)
    assert (outcome.delay_s, outcome.hold_s, outcome.charge) == (600, 9, False)


def test_a_group_with_another_error_fails_and_holds_the_queue() -> None:
    outcome = from_exception(ExceptionGroup("", [RateLimited(5), ValueError()]))
    assert isinstance(outcome, Failed)
    assert outcome.hold_s == 5
