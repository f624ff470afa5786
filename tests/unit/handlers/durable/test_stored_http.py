"""What a replayed HTTP error keeps of its headers and body, and what of a request never reaches Redis."""

import contextlib
import email
import io
import json
import urllib.error
from collections import OrderedDict
from collections.abc import Mapping
from types import SimpleNamespace

import httpx
import pytest

from chronosd.handlers.durable.step_errors import MAX_ERRORS
from chronosd.handlers.outcome import Sleeping, Succeeded
from tests.support.rigs.attempts import Attempts
from tests.support.rigs.failing_steps import raising, seen_in_attempts

HEADERS = {"Retry-After": "7", "Set-Cookie": "session=secret"}
BODY = {"error": "slow down, zoë"}


class AnyCase(Mapping):
    """Headers as in requests, Stripe and aiohttp."""

    def __init__(self, headers):
        self._pairs = {name.lower(): (name, value) for name, value in headers.items()}

    def __getitem__(self, name):
        return self._pairs[name.lower()][1]

    def __iter__(self):
        return (name for name, _ in self._pairs.values())

    def __len__(self):
        return len(self._pairs)


class Response:
    """As in requests: the first use of its body reads the stream."""

    def __init__(self, content, encoding="utf-8", *, is_read=True):
        self.headers, self.encoding, self.raw = AnyCase(HEADERS), encoding, io.BytesIO(content)
        self._content = self.raw.read() if is_read else False

    @property
    def content(self):
        if self._content is False:
            self._content = self.raw.read()
        return self._content

    @property
    def text(self):
        return self.content.decode(self.encoding)

    def json(self):
        return json.loads(self.text)


class DecodedResponse:
    """As in Slack's library."""

    def __init__(self, data):
        self.headers, self.data, self.req_args = dict(HEADERS), data, {"token": "secret"}

    def __getitem__(self, key):
        return self.data.get(key)

    def get(self, key, default=None):
        return self.data.get(key, default)


class ApiError(Exception):
    def __init__(self, *args, **attributes):
        super().__init__("the call has failed", *args)
        vars(self).update(attributes)


def with_headers():
    return ApiError(headers=AnyCase(HEADERS))


def with_response(content=None, **options):
    return ApiError(response=Response(content or json.dumps(BODY).encode(), **options))


def with_decoded_response():
    return ApiError(response=DecodedResponse(BODY))


def of_urllib():
    headers = email.message_from_string("Retry-After: 7\nSet-Cookie: session=secret\n\n")
    error = urllib.error.HTTPError("http://shop.example", 429, "slow down", headers, io.BytesIO(b"unread"))
    error.close()
    return error


def of_httpx():
    request = httpx.Request("POST", "http://shop.example", data={"client_secret": "secret"})
    response = httpx.Response(429, headers=HEADERS, json=BODY, request=request)
    return httpx.HTTPStatusError("slow down", request=request, response=response)


def with_cause():
    error = ApiError()
    error.__cause__ = with_response()
    return error


def headers_of(error):
    error = error.__cause__ or error
    return vars(error).get("response", error).headers


def stored(error):
    """All that a task stores if it catches the error and sleeps."""

    def handler(task):
        with contextlib.suppress(type(error)):
            task.step("call", raising(error))
        task.sleep("nap", 1)

    attempts = Attempts(handler)
    assert isinstance(attempts.one(), Sleeping)
    text = b"".join(attempts.fields.values()).decode()
    assert '"raised"' in text
    return text


each_error = pytest.mark.parametrize(
    "make", [with_headers, with_response, with_decoded_response, of_urllib, of_httpx, with_cause]
)


@each_error
def test_a_handler_that_sleeps_for_retry_after_then_succeeds(make, caplog):
    calls = []

    def call():
        calls.append(1)
        if len(calls) == 1:
            raise make()

    def handler(task):
        for number in range(3):
            try:
                task.step(f"call {number}", call)
                return number
            except Exception as error:
                delay_s = int(headers_of(error)["Retry-After"])
                task.step(f"record {number}", str, delay_s)
                task.sleep(f"pause {number}", delay_s)
        return None

    assert (Attempts(handler).until_awake(), len(calls), caplog.text) == (Succeeded(b"1"), 2, "")


@each_error
def test_replayed_headers_look_names_up_as_the_original_does(make):
    def look_up(error):
        headers, found = headers_of(error), []
        for name in ("Retry-After", "retry-after", "X-Absent"):
            found += [name in headers, headers.get(name, "default")]
            try:
                found.append(headers[name])
            except KeyError:
                found.append(KeyError)
        return found

    (first, replayed), calls = seen_in_attempts(raising(make()), look_up)
    assert (replayed, calls) == (first, 1)


@each_error
def test_other_headers_are_not_stored_so_their_use_repeats_the_step(make):
    assert "secret" not in stored(make())
    seen = seen_in_attempts(raising(make()), lambda error: headers_of(error).get("Set-Cookie"))
    assert seen == (["session=secret"] * 2, 2)


def test_a_plain_dict_of_headers_stays_a_dict():
    seen = seen_in_attempts(raising(ApiError(headers=HEADERS)), lambda error: error.headers)
    assert seen == ([HEADERS] * 2, 1)


@pytest.mark.parametrize(
    ("error", "use"),
    [
        pytest.param(of_httpx(), lambda response: (response.text, response.json()), id="httpx"),
        pytest.param(with_response(), lambda response: (response.content, response.json()), id="json"),
        pytest.param(with_response(b"x" * 50_000), lambda response: response.text, id="long"),
        pytest.param(
            with_response("zoë".encode("latin-1"), encoding="latin-1"),
            lambda response: (response.text, response.content),
            id="latin-1",
        ),
        pytest.param(
            with_decoded_response(),
            lambda response: (response.data, response["error"], response.get("error")),
            id="decoded",
        ),
        pytest.param(
            ApiError(response=SimpleNamespace(headers={}, body=b"\xff" * 300)),
            lambda response: response.body,
            id="attribute",
        ),
    ],
)
def test_a_body_is_replayed_although_the_handler_has_not_acted_on_the_error(error, use):
    (first, replayed), calls = seen_in_attempts(raising(error), lambda error: use(error.response))
    assert (replayed, calls) == (first, 1)


@pytest.mark.parametrize(
    ("error", "use"),
    [
        pytest.param(with_response(b"x" * 70_000), lambda response: response.text, id="too long"),
        pytest.param(with_decoded_response(), lambda response: response.get("absent"), id="absent key"),
        pytest.param(
            ApiError(response=DecodedResponse({"ids": (1, 2)})), lambda response: response.data, id="no JSON"
        ),
    ],
)
def test_a_response_does_not_answer_for_a_body_that_it_lacks(error, use):
    assert seen_in_attempts(raising(error), lambda error: error.response.headers["Retry-After"])[1] == 1
    (first, second), calls = seen_in_attempts(raising(error), lambda error: use(error.response))
    assert (second, calls) == (first, 2)


class NoJson(ValueError):
    pass


class StrictResponse(Response):
    """As in requests, which has its own error for a body that is not JSON."""

    def json(self):
        try:
            return super().json()
        except ValueError as error:
            raise NoJson(str(error)) from None


@pytest.mark.parametrize(
    "response",
    [
        pytest.param(httpx.Response(502, html="<h1>Bad Gateway</h1>"), id="html"),
        pytest.param(httpx.Response(502, html="x" * 50_000), id="long"),
        pytest.param(httpx.Response(503), id="empty"),
        pytest.param(StrictResponse("zoë".encode("latin-1"), "latin-1"), id="own error"),
        pytest.param(Response('["zoë"]'.encode(), "latin-1"), id="JSON in another encoding"),
    ],
)
def test_a_replayed_response_decodes_its_body_or_raises_as_the_original_does(response):
    def use(error):
        try:
            return error.response.json()
        except ValueError as problem:
            return type(problem).__name__, isinstance(problem, NoJson), str(problem), error.response.text

    (first, replayed), calls = seen_in_attempts(raising(ApiError(response=response)), use)
    assert (replayed, calls) == (first, 1)


def test_a_body_that_is_decoded_into_ordered_dicts_is_replayed():
    error = ApiError(json_body=OrderedDict(error=OrderedDict(code="rate_limit")))
    seen = seen_in_attempts(raising(error), lambda error: error.json_body.get("error", {})["code"])
    assert seen == (["rate_limit"] * 2, 1)


def test_storing_an_error_reads_no_stream():
    error = with_response(b"unread", is_read=False)
    assert "retry-after" in stored(error)
    assert error.response.raw.tell() == 0


def test_storing_an_error_lets_the_handler_choose_the_encoding():
    error = of_httpx()
    stored(error)
    error.response.encoding = "latin-1"
    assert error.response.text == error.response.content.decode("latin-1")


def test_a_body_does_not_displace_the_long_strings_of_its_error():
    error = ApiError(response=Response(b"x" * 40_000), detail="y" * 40_000)
    assert seen_in_attempts(raising(error), lambda error: error.detail) == ([error.detail] * 2, 1)


@pytest.mark.parametrize("make", [with_headers, with_response, with_decoded_response])
def test_a_replayed_error_that_leaves_an_enclosing_step_keeps_its_headers(make, caplog):
    calls = []

    def call():
        calls.append(1)
        raise make()

    def enclosing(task):
        try:
            task.step("call", call)
        except ApiError:
            task.sleep("inner nap", 1)
            raise

    def handler(task):
        try:
            task.step("enclosing", enclosing, task)
        except ApiError as error:
            task.sleep("outer nap", 1)
            return headers_of(error)["Retry-After"]

    assert (Attempts(handler).until_awake(), len(calls), caplog.text) == (Succeeded(b'"7"'), 1, "")


def test_ignored_errors_with_large_bodies_leave_room_for_the_details_of_later_errors(caplog):
    last = ApiError(response=Response(b"x" * 2000), output="y" * 20_000)

    def handler(task):
        for number in range(100):
            with contextlib.suppress(ApiError):
                task.step(str(number), raising(with_response(b"x" * 30_000)))
        try:
            task.step("last", raising(last))
        except ApiError as error:
            task.sleep("nap", 1)
            return len(error.response.text + error.output)

    assert (Attempts(handler).until_awake(), caplog.text) == (Succeeded(b"22000"), "")


def test_large_bodies_leave_room_for_as_many_errors_as_a_task_may_have(caplog):
    def call(size):
        request = httpx.Request("GET", "https://shop.example/orders")
        httpx.Response(503, headers=HEADERS, text="x" * size, request=request).raise_for_status()

    def handler(task):
        for number in range(MAX_ERRORS - 1):
            with contextlib.suppress(httpx.HTTPStatusError):
                task.step(str(number), call, 32_000)
        try:
            task.step("last", call, 5)
        except httpx.HTTPStatusError as error:
            task.sleep("nap", 1)
            return error.response.text

    assert (Attempts(handler).until_awake(), caplog.text) == (Succeeded(b'"xxxxx"'), "")


@pytest.mark.parametrize(
    ("error", "use"),
    [
        pytest.param(
            ApiError(request=SimpleNamespace(method="POST", body="client_secret=secret")),
            lambda error: error.request.body,
            id="body of a request",
        ),
        pytest.param(
            ApiError(error=SimpleNamespace(api_key="secret")),
            lambda error: error.error.api_key,
            id="key of an object",
        ),
        pytest.param(ApiError(api_key="secret"), lambda error: error.api_key, id="key of the error"),
    ],
)
def test_credentials_are_not_stored_so_their_use_repeats_the_step(error, use):
    assert "secret" not in stored(error)
    assert seen_in_attempts(raising(error), str) == ([str(error)] * 2, 1)
    assert seen_in_attempts(raising(error), use) == ([use(error)] * 2, 2)


def test_the_other_attributes_of_a_request_and_other_bodies_are_replayed():
    request, mail = SimpleNamespace(method="GET", body=None, api_key=None), SimpleNamespace(body="hello")

    def use(error):
        return error.request.method, error.request.body, error.request.api_key, error.mail.body

    seen = seen_in_attempts(raising(ApiError(request=request, mail=mail)), use)
    assert seen == ([("GET", None, None, "hello")] * 2, 1)
