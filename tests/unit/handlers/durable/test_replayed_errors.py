"""What a handler may do with the error of a step: collect it, act on it, and read what is attached to it."""

import asyncio
import contextlib
import gc
import io
import re
import subprocess
import weakref
from dataclasses import dataclass
from types import SimpleNamespace

import httpx
import pytest

from chronosd import RetryIn
from chronosd.handlers.outcome import Failed, Postponed, Rejected, Sleeping, Succeeded
from tests.support.rigs.attempts import Attempts
from tests.support.rigs.failing_steps import Declined, Service, raising, seen_in_attempts

ACTED = "in reaction to its error"


def until_done(attempts):
    for _ in range(20):
        if not isinstance(outcome := attempts.until_awake(), Postponed):
            return outcome
    raise AssertionError("the handler is postponed for ever")


def test_a_handler_that_raises_a_collected_error_retries_all_of_them(caplog):
    mails = [f"mail {number}" for number in range(40)]
    service = Service(charge=1, **dict.fromkeys(mails[::2], 1))

    def handler(task):
        try:
            service.step(task, "charge")
        except Declined:
            service.step(task, "cancel")
        errors = []
        for mail in mails:
            try:
                service.step(task, mail)
            except Declined as error:
                errors.append(error)
        if errors:
            raise errors[0]

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    assert attempts.one() == Succeeded()
    assert (service.calls, caplog.text) == (["charge", "cancel", *mails, *mails[::2]], "")


@pytest.mark.parametrize("is_gathered", [False, True])
def test_a_collected_error_retries_no_step_outside_its_loop(is_gathered):
    mails = [f"mail {number}" for number in range(40)]
    service = Service(charge=1, **dict.fromkeys(mails[::2], 1))

    async def error_of(task, name):
        try:
            return await service.step(task, name)
        except Declined as error:
            return error

    async def handler(task):
        declined = await error_of(task, "charge")
        await service.step(task, "cancel" if declined else "ship")
        if is_gathered:
            errors = await asyncio.gather(*(error_of(task, mail) for mail in mails))
        else:
            errors = [await error_of(task, mail) for mail in mails]
        if errors[0]:
            raise errors[0]

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    assert attempts.one() == Succeeded()
    assert sorted(service.calls) == sorted(["charge", "cancel", *mails, *mails[::2]])


def test_a_collected_error_that_other_steps_have_followed_is_not_retried():
    service = Service(a=1, b=1)

    def handler(task):
        errors = {}
        for order in "ab":
            try:
                service.step(task, order)
            except Declined as error:
                errors[order] = error
        for order in errors:
            task.step(f"cancel {order}", str, order)
        if errors:
            raise errors["a"]

    attempts = Attempts(handler)
    outcome = attempts.one()
    assert (type(outcome), service.calls) == (Rejected, [*"ab"])
    assert "because step 'cancel a' came after the error" in outcome.error


@pytest.mark.parametrize("rows", [lambda: io.StringIO("a\nb"), lambda: (row for row in ["a\n", "b"])])
def test_a_failed_step_leaves_its_arguments_unread(rows, calls):
    def handler(task):
        source = rows()
        with contextlib.suppress(ConnectionError):
            task.step("upload", upload, source)
        return task.step("upload", upload, source)

    assert Attempts(handler).one() == Succeeded(b"2")


def upload(rows):
    CALLS.append("upload")
    if len(CALLS) == 1:
        raise ConnectionError
    return len(list(rows))


@pytest.mark.parametrize("reacts_in_block", [True, False])
def test_an_error_that_passes_a_finally_block_reruns_no_other_step(reacts_in_block):
    service = Service(charge=1, mail=1)

    def handler(task):
        is_declined = False
        try:
            service.step(task, "charge")
        except Declined:
            is_declined = True
            if reacts_in_block:
                service.step(task, "cancel")
        if is_declined and not reacts_in_block:
            service.step(task, "cancel")
        try:
            service.step(task, "mail")
        finally:
            service.step(task, "audit")

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Rejected)
    assert attempts.one() == Succeeded(), "a rerun"
    assert service.calls == ["charge", "cancel", "mail", "audit", "mail"]


def test_an_error_without_its_traceback_retries_no_other_step():
    service = Service(charge=1, mail=1)

    def handler(task):
        try:
            service.step(task, "charge")
        except Declined:
            service.step(task, "cancel")
        try:
            service.step(task, "mail")
        except Declined as error:
            raise error.with_traceback(None) from None

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    assert attempts.one() == Succeeded()
    assert service.calls == ["charge", "cancel", "mail", "mail"]


def test_a_timeout_keeps_the_handled_errors():
    service = Service(charge=1)

    def handler(task):
        with contextlib.suppress(Declined):
            service.step(task, "charge")
        service.step(task, "cancel")
        if task.attempt == 1:
            attempts.stopped_by = "timeout"
            raise TimeoutError

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Failed)
    attempts.stopped_by = ""
    assert (attempts.one(), service.calls) == (Succeeded(), ["charge", "cancel"])


def test_a_step_that_is_called_again_after_a_reaction_to_its_error_is_reported_once(caplog):
    service = Service(charge=3)

    def handler(task):
        try:
            service.step(task, "charge")
        except Declined:
            service.step(task, "cancel")
            raise RetryIn(1, charge=False) from None

    attempts = Attempts(handler)
    assert (type(attempts.one()), caplog.text) == (Postponed, "")
    assert until_done(attempts) == Succeeded()
    assert service.calls == ["charge", "cancel", "charge", "charge", "charge"]
    (warning,) = caplog.messages
    assert re.search(f"'charge' is called again.*{ACTED}.*catch it within the step", warning)


@dataclass
class Card:
    brand: str
    digits: list[int]


class Dynamic:
    """Makes up its attributes in a way that cannot be listed."""

    def __init__(self, **data):
        self._find = data.get

    def __getattr__(self, name):
        if name.startswith("_") or (value := self._find(name)) is None:
            raise AttributeError(name)
        return value


class StripeObject:
    def __init__(self, **data):
        self._data, self._options = data, {"api_key": "sk_secret"}

    def __getattr__(self, name):
        try:
            return self.__dict__["_data"][name]
        except KeyError:
            raise AttributeError(name) from None


class OlderStripeObject(dict):
    def __getattr__(self, name):
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


class Sized:
    def __len__(self):
        return 3


def with_attached(value):
    error = ValueError("declined")
    error.attached = value
    return raising(error)


@pytest.mark.parametrize(
    ("attached", "use"),
    [
        (Card("visa", [4]), lambda value: value == Card("visa", [4])),
        (Card("visa", [4]), lambda value: value in [Card("visa", [4])]),
        (Sized(), len),
        (Dynamic(decline_code="funds"), lambda value: value.decline_code),
        (Dynamic(decline_code="funds"), lambda value: getattr(value, "decline_code", None)),
        (range(3), {range(3): "found"}.get),
        pytest.param("x" * 70_000, lambda value: f"{value}", id="long format"),
        pytest.param("x" * 70_000, lambda value: bool(re.search("x", value)), id="long search"),
        pytest.param([b"x" * 70_000], str, id="long member"),
    ],
)
def test_a_replayed_error_does_not_answer_for_what_it_lacks(attached, use, caplog):
    (first, second), calls = seen_in_attempts(with_attached(attached), lambda error: use(error.attached))
    assert (second, calls) == (first, 2)
    assert "step 'fails' is called again" in caplog.text


@pytest.mark.parametrize(
    ("attached", "use"),
    [
        (SimpleNamespace(status=402), lambda value: bool(f"{value}")),
        (SimpleNamespace(status=402), lambda value: getattr(value, "id", None)),
        (SimpleNamespace(status=402), lambda value: (value != None, value.status)),  # noqa: E711
        (StripeObject(decline_code="funds"), lambda value: value.decline_code),
        (OlderStripeObject(decline_code="funds"), lambda value: value.decline_code),
        pytest.param("x" * 70_000, lambda _: None, id="long unused"),
        pytest.param("é\n" * 10_000, str, id="long text"),
        pytest.param(b"\xff" * 30_000, bytes, id="long bytes"),
    ],
)
def test_these_uses_of_a_replayed_error_repeat_no_step(attached, use, caplog):
    def read(error):
        return use(vars(error)["attached"])

    (first, replayed), calls = seen_in_attempts(with_attached(attached), read)
    assert (replayed, calls, caplog.text) == (first, 1, "")


def test_the_output_that_fits_is_kept_beside_one_that_does_not():
    error = subprocess.CalledProcessError(1, "make", "o" * 100_000, "e" * 20_000)
    (first, replayed), calls = seen_in_attempts(raising(error), lambda error: (str(error), error.stderr))
    assert (replayed, calls) == (first, 1)


def test_large_errors_leave_room_for_many_others(caplog):
    def handler(task):
        for number in range(400):
            with contextlib.suppress(subprocess.CalledProcessError):
                task.step(str(number), raising(subprocess.CalledProcessError(1, "make", None, "e" * 20_000)))

    assert Attempts(handler).one() == Succeeded()
    assert caplog.text == ""


CALLS = []


def declines(order, times):
    CALLS.append(order)
    if CALLS.count(order) <= times:
        with_attached(Dynamic(decline_code="funds"))()


@pytest.fixture
def calls():
    CALLS.clear()
    return CALLS


def cancelling(times):
    def handler(task):
        try:
            task.step("charge", declines, "charge", times)
        except ValueError as error:
            task.step("cancel", CALLS.append, f"cancel: {error.attached.decline_code}")
            task.sleep("nap", 1)
            return "cancelled"
        task.step("ship", CALLS.append, "ship")
        return "shipped"

    return Attempts(handler)


def test_a_repeated_step_that_succeeds_after_a_reaction_archives_the_task_until_it_is_run_again(calls):
    attempts = cancelling(times=1)
    outcome = until_done(attempts)
    assert isinstance(outcome, Rejected)
    assert re.search("step 'charge' was called again .* had acted on that error", outcome.error)
    assert calls == ["charge", "cancel: funds", "charge"]
    assert attempts.one() == Succeeded(b'"shipped"')
    assert calls[3:] == ["ship"]


def test_a_repeated_step_that_fails_again_stays_on_its_path(calls):
    assert until_done(cancelling(times=9)) == Succeeded(b'"cancelled"')
    assert calls == ["charge", "cancel: funds", "charge"]


def test_a_repeated_step_that_succeeds_without_a_reaction_goes_on(calls):
    def handler(task):
        try:
            task.step("poll", declines, "poll", 1)
        except ValueError as error:
            task.sleep(error.attached.decline_code, 1)

    assert until_done(Attempts(handler)) == Succeeded()


@pytest.mark.parametrize("failures", [3, 4, 5])
@pytest.mark.parametrize("name", ["poll", "poll {}"])
def test_a_loop_that_has_made_the_same_call_again_is_not_archived(name, failures, calls):
    def handler(task):
        for number in range(10):
            try:
                task.step(name.format(number), declines, "poll", failures)
                break
            except ValueError as error:
                task.step(f"tell {number}", str, error.attached.decline_code)
                task.sleep(f"pause {number}", 1)

    assert until_done(Attempts(handler)) == Succeeded()


def polls():
    CALLS.append("poll")
    headers = {"Retry-After": "7", "Set-Cookie": "session=secret"}
    request = httpx.Request("GET", "https://example.com", headers={"Authorization": "secret"})
    status = 425 if len(CALLS) == 1 else 200
    httpx.Response(status, json={"state": "queued"}, headers=headers, request=request).raise_for_status()


def polling(read):
    def handler(task):
        told = []
        for number in range(10):
            try:
                task.step(f"poll {number}", polls)
                break
            except httpx.HTTPStatusError as error:
                told.append(read(error.response))
                task.step(f"tell {number}", str)
                task.sleep(f"pause {number}", 1)
        return told

    return Attempts(handler)


@pytest.mark.parametrize(
    ("read", "told"),
    [
        (lambda response: response.json()["state"], b'["queued"]'),
        (lambda response: response.text[2:7], b'["state"]'),
        (lambda response: b"queued" in response.content, b"[true]"),
        (lambda response: response.headers["retry-after"], b'["7"]'),
        (lambda response: response.headers.get("X-Absent", 1), b"[1]"),
        (lambda response: "Set-Cookie" in response.headers, b"[true]"),
    ],
)
def test_a_loop_that_acts_on_an_http_response_gets_it_again(read, told, calls, caplog):
    attempts = polling(read)
    assert (attempts.until_awake(), calls, caplog.text) == (Succeeded(told), ["poll"] * 2, "")
    assert "secret" not in str(attempts.fields)


def test_a_header_that_is_not_stored_is_not_taken_for_absent(calls):
    assert isinstance(polling(lambda response: response.headers.get("Set-Cookie")).until_awake(), Postponed)


def test_private_data_is_not_stored(calls):
    settings = SimpleNamespace(key="secret")

    def handler(task):
        for func in (polls, with_attached(StripeObject()), lambda: settings.misspelt):
            with contextlib.suppress(Exception):
                task.step("fails", func)

    attempts = Attempts(handler)
    assert attempts.one() == Succeeded()
    assert "secret" not in str(attempts.fields)


def test_calls_of_one_function_for_different_orders_are_no_polling(calls):
    def handler(task):
        for order in "ab":
            try:
                task.step(f"charge {order}", declines, order, 1)
            except ValueError as error:
                task.step(f"cancel {order}", str, error.attached.decline_code)
        task.sleep("nap", 1)

    assert isinstance(until_done(Attempts(handler)), Rejected)


class Buffer: ...


@pytest.mark.parametrize("is_gathered", [False, True])
def test_caught_errors_do_not_keep_the_variables_of_their_steps(is_gathered):
    buffers = weakref.WeakSet()

    def fails():
        buffers.add(buffer := Buffer())
        raise ValueError(type(buffer))

    async def handler(task):
        for number in range(20):
            with contextlib.suppress(ValueError):
                step = task.step(str(number), fails)
                await (asyncio.gather(step) if is_gathered else step)
        await asyncio.sleep(0)
        gc.collect()
        return len(buffers)

    assert int(Attempts(handler).one().result) <= 2


def test_a_replayed_error_shows_the_function_that_failed():
    def charge_card():
        return int("declined")

    def handler(task):
        try:
            task.step("charge", charge_card)
        except ValueError:
            task.sleep("nap", 1)
            raise

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Sleeping)
    assert 'in charge_card\n    return int("declined")\nValueError' in attempts.one().stack
