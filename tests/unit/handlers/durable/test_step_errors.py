"""A replay gets the errors that steps have raised, and a retry calls again what has failed its attempt."""

import asyncio
import contextlib
import json
import subprocess
import urllib.error
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http import HTTPStatus

import httpx
import pydantic
import pytest
import sqlalchemy

from chronosd import RetryIn
from chronosd.handlers.durable.step_errors import MAX_ERRORS
from chronosd.handlers.outcome import Failed, Postponed, Sleeping, Succeeded
from chronosd.testing import assert_idempotent
from tests.support.rigs.attempts import Attempts
from tests.support.rigs.failing_steps import Declined, Service, raising, seen_in_attempts


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class Slotted(Exception):
    __slots__ = ("code",)

    def __init__(self, code):
        self.code = code


def chained():
    raise Declined("x", amount=Decimal("1.50")) from KeyError(("a", date(2027, 1, 1)))


@pytest.mark.parametrize(
    ("func", "attributes"),
    [
        (chained, "amount"),
        (lambda: open("/no/such/file"), "errno strerror filename"),  # noqa: SIM115
        (lambda: b"\xff".decode(), "encoding object start end reason"),
        (lambda: json.loads("{"), "msg pos lineno"),
        (lambda: {}[1, 2], ""),
        (lambda: next(iter(())), "value"),
        (
            raising(subprocess.CalledProcessError(3, ["ls"], b"\xff")),
            "returncode cmd output",
        ),
        (raising(urllib.error.HTTPError("http://x", HTTPStatus.GONE, "Gone", {}, None)), "code reason"),
        (raising(Frozen(7)), "code"),
        (raising(Slotted(2**70)), "code"),
        (raising(RetryIn("1m", charge=False)), "delay charge"),
        (raising(ExceptionGroup("both", [ValueError(1), Frozen(2)])), "message"),
    ],
)
def test_a_replay_gets_an_equal_error(func, attributes, caplog):
    def facts(error):
        values = [repr(getattr(error, name)) for name in attributes.split()]
        inner = getattr(error, "exceptions", error.__cause__)
        return type(error), error.args[:1], str(error), repr(inner), values

    (first, replayed), calls = seen_in_attempts(func, facts)
    assert (replayed, calls, caplog.text) == (first, 1, "")


def test_a_replayed_error_is_not_masked():
    url = "https://app:hunter2@h/?api_key=hunter2 {'password': 'hunter2'}"
    assert seen_in_attempts(raising(ValueError(url)), str) == ([url, url], 1)


def test_a_class_that_the_handler_defines_is_caught_in_the_replay():
    calls = []

    def handler(task):
        class Local(Exception): ...

        with contextlib.suppress(Local):
            task.step("fails", lambda: (calls.append(1), raising(Local())()))
        task.sleep("nap", 1)

    assert (Attempts(handler).until_awake(), calls) == (Succeeded(), [1])


def test_base_classes_stand_in_for_a_class_that_is_gone(caplog):
    def handler(task):
        try:
            task.step("fails", raising(Declined("x", amount=1)))
        except Exception as error:
            task.sleep("nap", 1)
            return [type(error).__name__, str(error)]

    attempts = Attempts(handler)
    attempts.one()
    attempts.fields = {name: raw.replace(b'"Declined"', b'"Gone"') for name, raw in attempts.fields.items()}
    assert attempts.one() == Succeeded(b'["Gone","card x was declined"]')
    assert f"without the class {Declined.__module__}.Gone" in caplog.text


def fails_with_response():
    request = httpx.Request("POST", "http://shop.example/charges")
    httpx.Response(402, json={"reason": "funds"}, request=request).raise_for_status()


def violates_constraint():
    engine = sqlalchemy.create_engine("sqlite://")
    try:
        with engine.begin() as connection:
            connection.exec_driver_sql("create table t (id integer not null)")
            connection.exec_driver_sql("insert into t values (null)")
    finally:
        engine.dispose()


@pytest.mark.parametrize(
    ("func", "use"),
    [
        (fails_with_response, lambda error: (error.response.status_code, hasattr(error.response, "ok"))),
        (violates_constraint, lambda error: (error.statement, error.orig.sqlite_errorname)),
    ],
)
def test_the_errors_of_libraries_are_replayed(func, use):
    (first, replayed), calls = seen_in_attempts(func, lambda error: (type(error), str(error), use(error)))
    assert (replayed, calls) == (first, 1)


@pytest.mark.parametrize(
    ("func", "use", "reason"),
    [
        (fails_with_response, lambda error: str(error.response.url), "the handler uses Response.url"),
        (
            lambda: pydantic.TypeAdapter(int).validate_python("x"),
            lambda error: error.title,
            "cannot be rebuilt",
        ),
        (raising(ValueError(*["x" * 8000] * 10)), lambda error: error.args, "larger than 64 KiB"),
    ],
)
def test_an_error_that_cannot_be_replayed_is_raised_by_a_new_call_with_a_warning(func, use, reason, caplog):
    (first, second), calls = seen_in_attempts(func, use)
    assert (second, calls) == (first, 2)
    assert "step 'fails' is called again" in caplog.text
    assert reason in caplog.text


def test_hidden_sql_parameters_are_not_replayed_so_their_use_repeats_the_step(caplog):
    error = sqlalchemy.exc.IntegrityError("insert", ("token",), ValueError("taken"), hide_parameters=True)
    assert seen_in_attempts(raising(error), str) == ([str(error)] * 2, 1)
    assert seen_in_attempts(raising(error), lambda error: error.params[0]) == (["token"] * 2, 2)
    assert "step 'fails' is called again" in caplog.text
    error.hide_parameters = False
    assert seen_in_attempts(raising(error), lambda error: error.params[0]) == (["token"] * 2, 1)


def test_too_many_errors_are_reported_once_and_fail_nothing(caplog):
    def handler(task):
        for _ in range(MAX_ERRORS + 5):
            with contextlib.suppress(ValueError):
                task.step("poll", int, "x")
        return task.step("poll", int, "1")

    assert Attempts(handler).one() == Succeeded(b"1")
    assert caplog.text.count("too many errors") == 1


def test_each_call_of_a_step_in_a_loop_has_its_own_error():
    service = Service(charge=2)

    def handler(task):
        for number in range(5):
            try:
                service.step(task, "charge")
            except Declined:
                task.sleep(f"pause {number}", 1)
            else:
                break
        return number

    assert Attempts(handler).until_awake() == Succeeded(b"2")
    assert service.calls == ["charge"] * 3


def refunds(service):
    def handler(task):
        try:
            service.step(task, "charge")
        except Declined:
            service.step(task, "refund")
        service.step(task, "mail")

    return handler


def refunds_after_gather(service):
    async def handler(task):
        if any(await asyncio.gather(service.step(task, "charge"), return_exceptions=True)):
            await service.step(task, "refund")
        await service.step(task, "mail")

    return handler


@pytest.mark.parametrize("make", [refunds, refunds_after_gather])
def test_a_retry_does_not_repeat_a_step_whose_error_was_handled(make):
    service = Service(charge=1, mail=1)
    attempts = Attempts(make(service))
    assert isinstance(attempts.one(), Failed)
    assert attempts.one() == Succeeded()
    assert service.calls == ["charge", "refund", "mail", "mail"]


def test_a_crash_during_the_compensation_does_not_repeat_the_step():
    def handler(task):
        with contextlib.suppress(ValueError):
            task.step("charge", int, "x")
        task.step("refund", int, "1")

    assert_idempotent(handler)


async def postpones(task, service):
    try:
        await service.step(task, "a")
    except Declined:
        await service.step(task, "log")
        raise RetryIn(1, charge=False) from None


async def raises_later(task, service):
    results = await asyncio.gather(service.step(task, "a"), return_exceptions=True)
    await task.sleep("nap", 1)
    if results[0]:
        raise RuntimeError("not done")


async def gathers(task, service):
    await asyncio.gather(service.step(task, "a"), service.step(task, "b"))


async def groups(task, service):
    async def slow():
        await asyncio.sleep(0 if task.attempt > 1 else 600)

    async with asyncio.TaskGroup() as group:
        group.create_task(task.step("slow", slow))
        group.create_task(service.step(task, "a"))


async def nests(task, service):
    try:
        await task.step("outer", service.step, task, "a")
    except Declined:
        await task.sleep("nap", 1)
        raise


@pytest.mark.parametrize("body", [postpones, raises_later, gathers, groups, nests])
def test_a_step_that_has_failed_its_attempt_is_called_at_the_first_retry(body, caplog):
    service = Service(a=1, b=1)

    async def handler(task):
        await body(task, service)

    attempts = Attempts(handler)
    assert isinstance(attempts.until_awake(), Failed | Postponed)
    assert attempts.one() == Succeeded()
    assert service.calls.count("a") == 2
    has_acted = body is postpones
    assert ["in reaction to its error" in text for text in caplog.messages] == [True] * has_acted


async def in_failing_group(slow):
    async def fail():
        await asyncio.sleep(0.01)
        raise TimeoutError

    async with asyncio.TaskGroup() as group:
        group.create_task(slow)
        group.create_task(fail())


@pytest.mark.parametrize("cancel", [in_failing_group, lambda slow: asyncio.wait_for(slow, 0.01)])
def test_a_step_that_the_handler_has_cancelled_is_not_called_in_the_replay(cancel):
    calls = []

    async def slow():
        calls.append("slow")
        await asyncio.sleep(600 if len(calls) == 1 else 0)

    async def handler(task):
        try:
            await cancel(task.step("slow", slow))
        except* TimeoutError:
            await task.sleep("nap", 1)
            calls.append("timed out")

    assert Attempts(handler).until_awake() == Succeeded()
    assert calls == ["slow", "timed out"]


def test_a_cancelled_sync_handler_stops_at_its_next_step_and_cleans_up():
    calls = []

    def handler(task):
        try:
            task.step("first", setattr, attempts, "stopped_by", "request")
            task.step("second", calls.append, "second")
        finally:
            task.step("clean up", calls.append, "clean up")

    attempts = Attempts(handler)
    assert not isinstance(attempts.one(), Succeeded | Sleeping)
    assert calls == ["clean up"]
