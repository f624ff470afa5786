"""Arguments that describe files: any bytes, keys that are page numbers, and classes that open a path."""

import json
from dataclasses import dataclass
from datetime import date
from pathlib import Path
from typing import NamedTuple

import pytest
from pydantic import Base64Bytes, BaseModel, Field, RootModel

from chronosd import Chain, InvalidTask, Kind, handler
from chronosd.errors import InvalidPayload
from chronosd.handlers.durable.cursor import cursor_fields, read_cursor
from chronosd.handlers.earlier_results import result_reader
from chronosd.handlers.outcome import Rejected, UnknownArguments, from_exception
from chronosd.handlers.signature import validator
from chronosd.testing import RecordingClient

PDF = b"%PDF\xff"


@dataclass
class Scan:
    data: bytes
    day: date = date(2020, 1, 2)
    pages: dict | None = None


class Upload(BaseModel, strict=True):
    data: bytes = Field(alias="Data")
    digest: Base64Bytes
    day: date


class Part(NamedTuple):
    data: bytes


@dataclass
class Document:
    path: Path

    def __post_init__(self):
        json.loads(self.path.read_text())


def echo(hint):
    @handler("echo", retention="1h")
    def function(value: hint) -> hint:
        return value

    return function


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (bytes, PDF),
        (str | bytes | None, PDF),
        (list[bytes], [PDF, b"text", b'{"chronosd:base64":"/w=="}']),
        (set[bytes], {PDF, b"text"}),
        (dict[int, bytes], {1: PDF}),
        (Scan, Scan(PDF, pages={"chronosd:base64": "/w=="})),
        (Upload, Upload(Data=PDF, digest=b"/w==", day=date(2020, 1, 2))),
        (RootModel[bytes], RootModel[bytes](PDF)),
        (RootModel[dict[str, bytes]], RootModel[dict[str, bytes]]({"a": PDF})),
        (Part, Part(PDF)),
    ],
)
def test_any_bytes_arrive_equal_as_arguments_and_results(hint, value):
    call, client = echo(hint).bind(value), RecordingClient(inline=True, raise_errors=True, declarations=True)
    assert client.result(client.enqueue(call, unique="1h"), type=hint) == value
    by_name = Chain().then("echo", json.loads(call.payload))
    assert client.result(client.enqueue_chain(by_name), type=hint) == value
    recorder = RecordingClient()
    recorder.enqueue(Kind("typed", hint), value)
    assert validator(hint)(recorder.enqueued[0].payload) == value


def test_binary_data_does_not_change_how_other_arguments_are_read():
    @handler("store")
    def store(data: bytes, day: date | str, pages: int = 1): ...

    validate, values = store.declaration.arguments.validator(), {"data": PDF, "day": date(2020, 1, 2)}
    payload = store.bind(**values).payload
    assert validate(payload).items() >= values.items()
    with pytest.raises(InvalidPayload, match="day: Field required"):
        validate(json.dumps({"data": json.loads(payload)["data"]}).encode())
    with pytest.raises(UnknownArguments):
        validate(json.dumps(json.loads(payload) | {"pages": "many", "new": 1}).encode())


class Mail(BaseModel):
    body: str | bytes = Field(alias="Body")
    attachments: list[bytes] = []


@dataclass
class Note:
    body: str | bytes


@pytest.mark.parametrize("body", ["text", b"text", "", b"", PDF])
@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (str | bytes, lambda body: body),
        (list[str | bytes | None], lambda body: [body, "text", b"text", None]),
        (Mail, lambda body: Mail(Body=body, attachments=[b"text", PDF])),
        (dict[str, Note], lambda body: {"a": Note(body)}),
    ],
)
def test_text_and_bytes_each_arrive_as_their_own_type(hint, wrap, body):
    value, client = wrap(body), RecordingClient(inline=True, raise_errors=True)
    assert client.result(client.enqueue(echo(hint).bind(value)), type=hint) == value
    recorder = RecordingClient()
    recorder.enqueue(Kind("typed", hint), value)
    assert validator(hint)(recorder.enqueued[0].payload) == value


def test_each_order_of_a_union_is_checked_as_its_receiver_reads_it():
    assert echo(bytes | str).bind(b"text").payload == b'{"value":"text"}'  # as earlier releases stored it
    assert echo(str | bytes).bind(b"text").payload == b'{"value":{"chronosd:base64":"dGV4dA=="}}'
    with pytest.raises(InvalidTask, match=r"str would arrive as bytes; put str first in the union"):
        echo(bytes | str).bind("text")
    assert [result_reader(hint, "it")(b'"text"') for hint in (bytes | str, str | bytes)] == [b"text", "text"]


def test_a_cursor_keeps_any_bytes():
    assert read_cursor(cursor_fields((PDF, b"text"), 1000)) == (PDF, b"text")


def test_bytes_that_are_text_keep_their_form():
    payload = echo(list[bytes]).bind([b"%PDF", PDF]).payload
    assert payload == b'{"value":["%PDF",{"chronosd:base64":"JVBERv8="}]}'


@pytest.mark.parametrize(("hint", "value"), [(dict, {1: "x"}), (Scan, Scan(b"", pages={1: "x"}))])
def test_the_error_for_a_key_names_it_and_the_type_to_declare(hint, value):
    with pytest.raises(InvalidTask, match=r"the key must be a string, got int 1; .* dict\[int, \.\.\.\]"):
        echo(hint).bind(value)


@pytest.mark.parametrize("is_function", [True, False])
@pytest.mark.parametrize(("name", "error"), [("gone", "FileNotFoundError"), ("empty", "JSONDecodeError")])
def test_an_error_in_post_init_is_reported_with_its_traceback(tmp_path, is_function, name, error):
    (tmp_path / "empty").touch()
    validate = (
        echo(Document).declaration.arguments.validator() if is_function else validator(dict[str, Document])
    )
    with pytest.raises(InvalidPayload) as raised:
        validate(json.dumps({"value": {"path": str(tmp_path / name)}}).encode())
    outcome = from_exception(raised.value.with_traceback(None))
    assert isinstance(outcome, Rejected)
    assert "could not be loaded" in outcome.error
    assert outcome.error.count(error) == 1
    assert "in __post_init__" in outcome.stack
