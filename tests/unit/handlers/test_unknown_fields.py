"""A handler warns once of each field that the types of its arguments drop."""

import json
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    Discriminator,
    Field,
    GetPydanticSchema,
    Tag,
    computed_field,
    field_validator,
    model_validator,
    with_config,
)

from chronosd import Task, handler, log
from chronosd.errors import InvalidPayload
from chronosd.handlers.handler import make_handler
from chronosd.handlers.unknown_fields import LONG_BYTES, MAX_WARNINGS, with_field_warnings
from chronosd.values.known_keys import KnownKeys
from chronosd.values.payload import encode_args
from tests.support.apps.application import forget_declarations  # noqa: F401 - an autouse fixture


class Refund(BaseModel):
    order: int
    note: str = ""


@dataclass
class Credit:
    cents: int


class Strict(BaseModel, extra="forbid"):
    order: int


class Open(BaseModel, extra="allow"):
    refund: Refund | None = None


class Partial(BaseModel, extra="ignore"):
    refund: Refund | None = None


@with_config({"extra": "ignore"})
@dataclass
class PartialCredit:
    cents: int


@with_config({"extra": "ignore"})
class PartialDict(TypedDict):
    cents: int


class Tree(BaseModel):
    children: list["Tree"] = []


class Pair(NamedTuple):
    number: int
    refund: Refund


class Written(BaseModel):
    order: int = Field(validation_alias="read", serialization_alias="written")
    city: str = Field("", validation_alias=AliasPath("address", "city"))

    @computed_field
    def double(self) -> int:
        return 2 * self.order


class Migrated(Refund):
    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"order": data["old"]}


class Constructed(Refund):
    def __init__(self, old):
        super().__init__(order=old)


ByFunction = Annotated[
    Annotated[Refund, Tag("r")] | Annotated[Credit, Tag("c")], Discriminator(lambda data: data["type"])
]


@pytest.fixture
def warned(caplog, monkeypatch):
    """Returns the fields that have been logged."""
    monkeypatch.setattr(log, "_is_configured", False)
    with log.forwarded_to_logging():
        yield lambda: [record.chronosd["field"] for record in caplog.records]


def taking(hint):
    def func(task): ...

    func.__annotations__["task"] = Task[hint]
    return make_handler("k", func)


def validate(hint, *payloads):
    checked = with_field_warnings(taking(hint))
    return [checked.validate(encode_args(payload)) for payload in payloads]


@pytest.mark.parametrize(
    ("hint", "payload", "fields"),
    [
        (Refund, {"order": 7, "only_cents": 500}, ["only_cents"]),
        (dict[str, list[Refund]], {"anna@example.com": [{"order": 7, "new": 1}]}, ["new"]),
        (Tree, {"children": [{"children": [{"new": 1}]}]}, ["children.children.new"]),
        (Pair, [1, {"order": 7, "new": 1}], ["new"]),
        (Open, {"kept": 1, "refund": {"order": 7, "new": 1}}, ["refund.new"]),
        (Refund | Credit, {"order": 7, "cents": 1, "new": 1}, ["new"]),
        (Strict | Credit, {"cents": 1, "new": 1}, ["new"]),
        (Partial, {"ignored": 1, "refund": {"order": 7, "new": 1}}, ["refund.new"]),
        (PartialCredit, {"cents": 1, "ignored": 1}, []),
        (PartialDict, {"cents": 1, "ignored": 1}, []),
        (Refund | Partial, {"ignored": 1}, []),
        (Refund | Open, {"kept": 1}, []),
        (Open | Tree, {"kept": 1, "children": [{"kept": 1}]}, []),
        (Refund | dict[str, int], {"anna@example.com": 1}, []),
        (Refund | dict, {"anna@example.com": 1}, []),
        (Refund | bytes, json.loads(encode_args(b"\xff")), []),
        (Written, json.loads(encode_args(Written(read=7))), []),
        (Written, {"read": 7, "address": {"city": "Ulm", "street": ""}, "new": 1}, ["new"]),
        (Migrated, {"old": 7}, []),
        (Constructed, {"old": 7}, []),
        (Annotated[Refund, BeforeValidator(lambda data: {"order": data["old"]})], {"old": 7}, []),
        (ByFunction, {"type": "r", "order": 7}, []),
        (Refund, {"order": 7, "\x1b[2J\n": 1, "x" * 5000: 1}, ["\\x1b[2J\\n", "x" * 99 + "…"]),
    ],
)
def test_only_dropped_fields_are_named_and_only_once(warned, hint, payload, fields):
    validate(hint, payload, payload)
    assert warned() == fields


@pytest.mark.parametrize("rare", [{"order": 7, "note": "", "new": 1}, {"order": 7, "new": ""}])
def test_a_single_task_among_many_is_enough(warned, rare):
    usual = [{"order": n, "note": "x" * n} for n in range(200)]
    assert validate(Refund, *usual, rare, *usual)[200] == Refund(order=7)
    assert warned() == ["new"]


def test_payloads_with_the_same_keys_are_parsed_once(monkeypatch):
    parsed = []
    monkeypatch.setattr(KnownKeys, "find_unknown", lambda _, data, found: parsed.append(data))
    validate(list[Refund], *([{"order": n, "note": "x" * n}] * n for n in range(1, 100)))
    assert len(parsed) == 1


def test_a_long_payload_is_checked_too(warned):
    validate(Refund, {"order": 7, "note": "x" * LONG_BYTES, "new": 1})
    assert warned() == ["new"]


def test_deeply_nested_arguments_still_run(warned):
    nested = b"[" * 400 + b"{}" + b"]" * 400
    assert with_field_warnings(taking(Refund)).validate(b'{"order":7,"new":%s}' % nested) == Refund(order=7)
    assert warned() == ["new"]


def test_the_warnings_of_a_kind_are_limited(warned):
    validate(Refund, *({"order": 7, f"a{n}": 1, f"b{n}": 1, f"c{n}": 1} for n in range(MAX_WARNINGS)))
    assert len(warned()) == MAX_WARNINGS


def test_the_application_s_validators_run_once(warned):
    seen = []

    class Counted(Refund):
        _count = field_validator("order")(seen.append)

    validate(Counted, {"order": 7, "new": 1})
    assert (seen, warned()) == ([7], ["new"])


def test_the_check_builds_no_schema_of_its_own(warned):
    built = []
    plain = taking(
        Annotated[Refund, GetPydanticSchema(lambda hint, build: built.append(hint) or build(hint))]
    )
    with_field_warnings(plain).validate(b'{"order":7,"new":1}')
    assert (built, warned()) == ([Refund], ["new"])


def test_a_forbidden_field_is_an_error_and_no_warning(warned):
    with pytest.raises(InvalidPayload, match="new"):
        validate(list[Strict], [{"order": 7, "new": 1}])
    assert warned() == []


def test_a_handler_may_declare_only_some_fields_of_a_dead_letter(warned):
    class Letter(BaseModel):
        id: str

    keys = ["id", "kind", "queue", "error", "retried", "crashes", "died_at", "args", "reason"]
    assert validate(Letter, dict.fromkeys(keys, "x")) == [Letter(id="x")]
    assert warned() == []


@pytest.mark.parametrize("hint", [Any, None, dict[str, list[int]], tuple[bytes, ...], Strict])
def test_a_handler_whose_type_drops_nothing_is_left_as_it_is(hint):
    plain = taking(hint)
    assert with_field_warnings(plain) is plain


def test_of_a_function_only_the_parameters_with_classes_are_checked(warned):
    @handler("plain")
    def plain(order: int, day: date, more=None): ...

    @handler("typed")
    def typed(refund: Refund, anything=None, **rest): ...

    as_it_is = make_handler("plain", plain)
    assert with_field_warnings(as_it_is) is as_it_is
    payload = b'{"refund":{"order":7,"new":1},"anything":{"a":1},"other":{"b":1}}'
    assert with_field_warnings(make_handler("typed", typed)).validate(payload)["refund"] == Refund(order=7)
    assert warned() == ["refund.new"]
