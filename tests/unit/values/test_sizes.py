"""A value that is too large is refused before memory is spent on it, and one of 250 levels is accepted."""

import subprocess
import sys
import tracemalloc
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel, Field

from chronosd import InvalidTask, Kind, PayloadTooLarge, SkipRetry, connect, handler
from chronosd.errors import InvalidPayload
from chronosd.handlers.signature import validator
from chronosd.testing import RecordingClient, Rejected, Succeeded, make_task, run
from chronosd.values.payload import encode_json
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S

MIB = 1024 * 1024


class Document(BaseModel):
    body: Any
    source: bytes = Field(b"", exclude=True)


@dataclass
class Page:
    body: Any


class Text(str):
    __slots__ = ()


def returning(value):
    def step() -> Any:
        return value

    return step


def as_argument(value):
    client = RecordingClient(inline=True, handlers={"echo": lambda task: task.args})
    return client.result(client.enqueue("echo", value, retention="1h"))


def as_argument_of_a_kind(value):
    client = RecordingClient()
    client.enqueue(Kind("k", Page), Page(value))
    return validator(Page)(client.enqueued[0].payload).body


def as_argument_of_a_function(value):
    @handler("echo", retention="1h", unique="1m")
    def echo(body: list[Any]) -> list[Any]:
        return body

    with connect(RecordingClient(inline=True)):
        return echo.enqueue(value).result()


def as_result(value):
    outcome = run(lambda task: value)
    if isinstance(outcome, Rejected):
        raise SkipRetry(outcome.error)
    return validator(list[Any])(outcome.result)


def as_step(value):
    return make_task(None).step("step", returning(value))


def as_cursor(value):
    task = make_task(None)
    task.cursor = value
    return task.cursor


ROUTES = [as_argument, as_argument_of_a_kind, as_argument_of_a_function, as_result, as_step, as_cursor]
LARGE = {
    "text": lambda: ["x" * 8 * MIB],
    "subclasses": lambda: [OrderedDict(body=Text("x" * 8 * MIB))],
    "bytes": lambda: [b"x" * 8 * MIB],
    "key": lambda: [{"x" * 8 * MIB: 1}],
    "set": lambda: [{"x" * 8 * MIB}],
    "rows": lambda: [{"id": 1, "name": "x" * 1000}] * 8000,
    "numbers": lambda: [[1] * 4 * MIB],
    "dataclass": lambda: [Page("x" * 8 * MIB)],
    "model": lambda: [Document(body="x" * 8 * MIB)],
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("shape", LARGE)
def test_a_large_value_is_refused_before_it_is_serialised(route, shape):
    value = LARGE[shape]()
    route([1])  # imports and caches
    tracemalloc.start()
    try:
        with pytest.raises((PayloadTooLarge, SkipRetry), match=r"at least \d+ bytes long"):
            route(value)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < MIB


def test_a_function_has_the_limit_of_its_client():
    @handler("count")
    def count(body: str):
        return len(body)

    with connect(RecordingClient(inline=True, max_payload="5MiB")) as client:
        count.enqueue("x" * 4 * MIB)
        with pytest.raises(PayloadTooLarge, match=f"count: .* max_payload is {5 * MIB}"):
            count.enqueue("x" * 8 * MIB)
    assert [task.outcome for task in client.enqueued] == [Succeeded(b"%d" % (4 * MIB))]


@pytest.mark.parametrize("item", ["", {"": 0}, OrderedDict(a=[()]), Page(b""), Text("")], ids=repr)
def test_a_value_of_exactly_the_limit_is_accepted(item, monkeypatch):
    monkeypatch.setattr("chronosd.values.payload_size._SLACK", 0)
    raw = encode_json([item] * 100, "args")
    assert encode_json([item] * 100, "args", len(raw)) == raw


def test_a_field_that_is_not_written_does_not_count():
    assert run(lambda task: Document(body=1, source=b"x" * 8 * MIB)) == Succeeded(b'{"body":1}')


UNDER_A_CAP = """
import resource
from chronosd import ChronosError, SkipRetry, handler
from chronosd.testing import RecordingClient, make_task, run

@handler("take")
def take(text: str): ...

text, client, task = "x" * 100_000_000, RecordingClient(), make_task(None)
take.bind("")
with open("/proc/self/statm") as statm:
    used = int(statm.read().split()[0]) * resource.getpagesize()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_AS, (used + 2**28, used + 2**28))
for attempt in (
    lambda: client.enqueue("k", {"text": text}),
    lambda: take.bind(text),
    lambda: client.enqueue("k", headers={"text": text}),
    lambda: setattr(task, "cursor", text),
    lambda: task.step("step", lambda: text),
    lambda: run(lambda task: text),
):
    try:
        print(type(attempt()).__name__)
    except (ChronosError, SkipRetry) as error:
        print(type(error).__name__)
"""


@pytest.mark.integration
def test_a_huge_string_does_not_crash_a_process_with_a_memory_cap():
    done = subprocess.run([sys.executable, "-c", UNDER_A_CAP], capture_output=True, text=True, timeout=LONG_S)
    assert done.returncode == 0, done.stderr
    expected = "PayloadTooLarge PayloadTooLarge InvalidTask PayloadTooLarge SkipRetry Rejected"
    assert done.stdout.split() == expected.split()


def nested(levels):
    value = [None]
    for level in range(2, levels + 1):
        value = [value] if level % 2 or level == levels else {"in": value}
    return value


@pytest.mark.parametrize("route", ROUTES)
def test_250_levels_are_accepted_and_much_more_is_refused(route):
    assert route(nested(250)) == nested(250)
    with pytest.raises((InvalidTask, SkipRetry), match=r"nested too deeply.* at most 250 levels"):
        route(nested(255))


def test_a_deep_value_is_still_validated():
    with pytest.raises(InvalidTask, match="got tuple, which would arrive as list"):
        as_argument_of_a_function([nested(248), [(1,)]])
    with pytest.raises(InvalidPayload, match="valid integer"):
        validator(list[int])(encode_json(nested(250), "args"))
    with pytest.raises(InvalidPayload, match="Invalid JSON"):
        validator(list[int])(b"[" * 250)
