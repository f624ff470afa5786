"""A handler rejects the fields that the types of its arguments would drop, unless they have their default."""

import json
from dataclasses import dataclass, field, replace
from datetime import date
from typing import Annotated, Any, NamedTuple, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import (
    AliasPath,
    BaseModel,
    BeforeValidator,
    Discriminator,
    Field,
    GetPydanticSchema,
    RootModel,
    Tag,
    computed_field,
    field_validator,
    model_serializer,
    model_validator,
    with_config,
)

from chronosd import Group, InvalidTask, Kind, Task, handler
from chronosd.broker.message import decode
from chronosd.client.draft import Drafter
from chronosd.client.workflows.declared import with_declarations
from chronosd.client.workflows.drafts import GroupPlan
from chronosd.errors import InvalidPayload
from chronosd.handlers.handler import make_handler
from chronosd.handlers.unknown_fields import UnknownFields
from chronosd.testing import RecordingClient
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


class Versioned(Refund):
    @model_serializer(mode="wrap")
    def write(self, fields):
        return {**fields(self), "version": 2}


ByFunction = Annotated[
    Annotated[Refund, Tag("r")] | Annotated[Credit, Tag("c")], Discriminator(lambda data: data["type"])
]


def taking(hint):
    def func(task): ...

    func.__annotations__["task"] = Task[hint]
    return make_handler("k", func)


def validate(hint, *payloads):
    checked = taking(hint).with_field_check()
    return [checked.validate(encode_args(payload)) for payload in payloads]


def unknown(checked, payload, marks=""):
    """Returns the paths of the fields for which a worker would postpone the task."""
    try:
        checked.validate_marked(payload, marks)
    except UnknownFields as error:
        return sorted(error.paths)
    return []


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
        (Versioned, {"order": 7, "version": 2}, []),
        (Refund, {"order": 7, "new": None}, []),
        (list[Refund], [{"order": 7, "new": 1}, {"order": 7, "new": None}], ["new"]),
        (Refund, {"order": 7, "a": 0, "b": False, "c": "", "d": []}, ["a", "b", "c", "d"]),
        (Refund, {"order": 7, "note": "x" * 100_000, "new": 1}, ["new"]),
    ],
)
def test_only_fields_whose_value_would_be_dropped_are_rejected_and_each_time(hint, payload, fields):
    checked = taking(hint).with_field_check()
    assert [unknown(checked, encode_args(payload)) for _ in range(2)] == [fields] * 2


def test_the_error_names_the_fields_safely_and_gives_the_remedy():
    with pytest.raises(UnknownFields) as caught:
        validate(Refund, {"order": 7, "\x1b[2J\n": 1, "x" * 5000: 1})
    names = "\\x1b[2J\\n, " + "x" * 99 + "…"
    assert f'has no field {names}; add it, or set extra="ignore"' in str(caught.value)


@pytest.mark.parametrize("usual", [{"order": 1, "note": "x"}, {"order": 1, "new": None}])
@pytest.mark.parametrize("rare", [{"order": 7, "note": "", "new": 1}, {"order": 7, "new": 0}])
def test_earlier_payloads_do_not_hide_a_field(usual, rare):
    checked = taking(Refund).with_field_check()
    assert [unknown(checked, encode_args(payload)) for payload in (usual, usual, rare)] == [[], [], ["new"]]


def test_payloads_with_the_same_keys_are_parsed_once(monkeypatch):
    parsed = []
    monkeypatch.setattr(KnownKeys, "find_unknown", lambda _, data, found: parsed.append(data))
    validate(list[Refund], *([{"order": n, "note": "x" * n}] * n for n in range(1, 100)))
    assert len(parsed) == 1


@pytest.mark.parametrize("value", [b"NaN", b"[" * 150 + b"{}" + b"]" * 150])
def test_unusual_json_is_checked_too(value):
    assert unknown(taking(Refund).with_field_check(), b'{"order":7,"new":%s}' % value) == ["new"]


def test_the_application_s_validators_run_once():
    seen = []

    class Counted(Refund):
        _count = field_validator("order")(seen.append)

    taking(Counted).with_field_check().validate_marked(b'{"order":7,"new":1}', "new")
    assert seen == [7]


def test_the_check_builds_no_schema_of_its_own():
    built = []
    plain = taking(
        Annotated[Refund, GetPydanticSchema(lambda hint, build: built.append(hint) or build(hint))]
    )
    assert (unknown(plain.with_field_check(), b'{"order":7,"new":1}'), built) == (["new"], [Refund])


def test_a_forbidden_field_is_invalid():
    with pytest.raises(InvalidPayload, match="new"):
        validate(list[Strict], [{"order": 7, "new": 1}])


def test_a_handler_may_declare_only_some_fields_of_a_dead_letter():
    class Letter(BaseModel):
        id: str

    keys = ["id", "kind", "queue", "error", "retried", "crashes", "died_at", "args", "reason"]
    assert validate(Letter, dict.fromkeys(keys, "x")) == [Letter(id="x")]


@pytest.mark.parametrize("hint", [Any, None, dict[str, list[int]], tuple[bytes, ...], Strict])
def test_a_handler_whose_type_drops_nothing_is_left_as_it_is(hint):
    plain = taking(hint)
    assert plain.with_field_check().validate is plain.validate


def test_of_a_function_only_the_parameters_with_classes_are_checked():
    @handler("plain")
    def plain(order: int, day: date, more=None): ...

    @handler("typed")
    def typed(refund: Refund, anything=None, **rest): ...

    as_it_is = make_handler("plain", plain)
    assert as_it_is.with_field_check().validate is as_it_is.validate
    payload = b'{"refund":{"order":7,"new":1},"anything":{"a":1},"other":{"b":1}}'
    assert unknown(make_handler("typed", typed).with_field_check(), payload) == ["refund.new"]


def test_a_call_by_name_of_an_imported_function_rejects_the_field_that_it_would_drop():
    @handler("typed")
    def typed(refund: Refund, partial: Partial | None = None): ...

    client = RecordingClient()
    with pytest.raises(InvalidTask, match=r"typed: .* has no field refund\.only_cents; .*extra=.ignore"):
        client.enqueue("typed", {"refund": {"order": 7, "only_cents": 500}})
    client.enqueue("typed", {"refund": {"order": 7}, "partial": {"only_cents": 500}})
    assert len(client.enqueued) == 1


class Limits(BaseModel):
    cents: int = 100


class NewRefund(Refund):
    """The next version of `Refund`, with each sort of default."""

    only_cents: int = 0
    notify: bool = Field(True, alias="Notify")
    tags: list[str] = []
    lines: list[int] = Field(default_factory=list)
    limits: Limits = Field(default_factory=Limits)
    token: UUID = Field(default_factory=uuid4)

    @computed_field
    def double(self) -> int:
        return 2 * self.order


@dataclass
class NewCredit:
    cents: int
    currency: str = "EUR"
    tags: list[str] = field(default_factory=list)


def changed(change):
    change(refund := NewRefund(order=7))
    return refund


DRAFTER = Drafter("chronos", "1MiB", declarations=True)


@pytest.mark.parametrize("form", ["function", "kind", "name"])
@pytest.mark.parametrize(
    ("old", "new", "value", "fields"),
    [
        (Refund, NewRefund, NewRefund(order=7), []),
        (Refund, NewRefund, NewRefund(order=7, only_cents=0), []),
        (Refund, NewRefund, NewRefund(order=7, only_cents=500), ["only_cents"]),
        (Refund, NewRefund, NewRefund(order=7, Notify=False), ["Notify"]),
        (Refund, NewRefund, NewRefund(order=7, token=uuid4()), ["token"]),
        (Refund, NewRefund, changed(lambda refund: refund.tags.append("x")), ["tags"]),
        (Refund, NewRefund, changed(lambda refund: refund.lines.append(1)), ["lines"]),
        (Refund, NewRefund, changed(lambda refund: setattr(refund.limits, "cents", 1)), ["limits"]),
        (Credit, NewCredit, NewCredit(5), []),
        (Credit, NewCredit, NewCredit(5, "", ["x"]), ["currency", "tags"]),
        (list[Credit], list[NewCredit], [NewCredit(5), NewCredit(6)], []),
        (list[Credit], list[NewCredit], [NewCredit(5), NewCredit(6, "USD"), NewCredit(7)], ["currency"]),
        (list[dict[str, Credit]], list[dict[str, NewCredit]], [{"anna smith": NewCredit(5)}], []),
        (list[Credit], RootModel[list[NewCredit]], RootModel[list[NewCredit]]([NewCredit(5)]), []),
    ],
)
def test_an_older_worker_lacks_only_fields_that_have_the_producer_s_default(form, old, new, value, fields):
    def declared(hint):
        def func(value): ...

        func.__annotations__["value"] = hint
        return handler("older")(func)

    if form == "function":
        worker, draft = make_handler("older", declared(old)), DRAFTER.draft(declared(new).bind(value))
    else:
        worker, draft = taking(old), DRAFTER.draft(Kind("k", new) if form == "kind" else "unimported", value)
    found = unknown(worker.with_field_check(), decode(draft.new.msg).payload, draft.new.defaults)
    assert [path.removeprefix("value.") for path in found] == fields


def test_a_dict_s_key_is_never_taken_for_a_default():
    draft = DRAFTER.draft("unimported", [NewCredit(5), {"cents": 6, "currency": "USD"}])
    checked = taking(list[Credit]).with_field_check()
    assert unknown(checked, decode(draft.new.msg).payload, draft.new.defaults) == ["currency"]


def test_a_workflow_marks_a_field_only_for_a_kind_whose_tasks_all_leave_it_at_its_default():
    def postponed(*members):
        group = Group()
        for kind, args in members:
            group.add(kind, args)
        drafts = GroupPlan(DRAFTER, with_declarations(DRAFTER.catalog, group, Group)).drafts
        worker = taking(list[Credit]).with_field_check()
        return [
            unknown(replace(worker, kind=draft.kind), decode(draft.new.msg).payload, draft.new.defaults)
            for draft in drafts
        ]

    left, passed = [NewCredit(5)], [NewCredit(5, "USD")]
    assert postponed(("one", left), ("one", []), ("other", passed)) == [[], [], ["currency"]]
    assert postponed(("one", left), ("one", passed))[1] == ["currency"]


def test_a_schedule_in_the_code_has_the_marks():
    @handler("credit")
    def credit(what: NewCredit): ...

    credit.schedule("daily", every="1d", args={"what": NewCredit(5, tags=["x"])})
    (declared,) = credit.declaration.schedules
    assert declared.build(1000, ()).defaults == "what.currency"
