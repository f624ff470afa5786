"""Values that pydantic or JSON would change: what arrives, what is refused, and what stays as it was."""

import enum
import json
import math
import re
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from datetime import date, datetime
from decimal import Decimal
from hashlib import sha256
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pydantic
import pytest
from pydantic import (
    AfterValidator,
    AliasPath,
    BaseModel,
    Field,
    FilePath,
    Json,
    PlainSerializer,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    field_serializer,
    model_serializer,
)
from pydantic_core import core_schema

from chronosd import InvalidTask, Kind, PayloadTooLarge, SkipRetry, handler
from chronosd.broker.message import decode
from chronosd.client.draft import Drafter
from chronosd.handlers.durable.steps import Steps, fields_of
from chronosd.handlers.kind import declarations
from chronosd.handlers.signature import validator
from chronosd.testing import Rejected, Succeeded, make_task, run
from chronosd.values import round_trip

T = TypeVar("T")
DRAFTER = Drafter("chronos", "1MiB")
DAY = date(2027, 3, 1)
AMBIGUOUS = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


@pytest.fixture(autouse=True)
def forget_warnings_and_declarations(monkeypatch):
    monkeypatch.setattr(round_trip, "_warned", set())
    before = list(declarations)
    yield
    declarations[:] = before


def payload(value, declared=None):
    return decode(DRAFTER.draft(Kind("k", declared), value).new.msg).payload


def model(hint, value, default=...):
    return create_model("Model", x=(hint, default))(x=value)


class Purge(BaseModel):
    sort: Literal["purge"] = "purge"
    dry_run: bool = Field(False, serialization_alias="dryRun")


class Copy(BaseModel, extra="forbid"):
    sort: Literal["copy"] = "copy"
    rehearse: bool = Field(False, serialization_alias="dryRun")


class DeepPurge(Purge):
    depth: int = 3


class Cart(BaseModel, extra="forbid"):
    parts: list["Cart"] = []

    @computed_field
    @property
    def size(self) -> int:
        return len(self.parts)


class Box(BaseModel, Generic[T]):
    item: T


class Pair(NamedTuple):
    n: int
    purge: Purge


@dataclass
class Price:
    cents: int

    def __post_init__(self):
        self.cents *= 100


@dataclass
class Form:
    n: int = 0
    user: str = ""
    mail: Annotated[str, AfterValidator(str.lower)] = ""
    counts: dict[int, Any] = field(default_factory=dict)


class Note(BaseModel):
    draft: str = Field("", exclude=True)


class SignedNote(Note):
    """A subclass that inherits the exclusion."""


@pydantic.dataclasses.dataclass
class Memo:
    draft: str = Field("", exclude=True)


@dataclass
class Slip:
    draft: Annotated[str, Field(exclude=True)] = ""


class Nested(BaseModel):
    x: str = Field("", validation_alias=AliasPath("outer", 0))


class Receipt(BaseModel):
    amount: Decimal
    at: datetime

    @field_serializer("amount")
    def to_cents(self, amount):
        return round(amount, 2)

    @field_serializer("at")
    def to_seconds(self, at):
        return at.replace(microsecond=0)


class Summary(BaseModel):
    id: int
    details: str = ""

    @model_serializer
    def only_the_id(self):
        return {"id": self.id}


class Metres(float):
    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        whole = core_schema.plain_serializer_function_ser_schema(round)
        return core_schema.no_info_after_validator_function(cls, handler(float), serialization=whole)


class Stage(enum.Enum):
    FIRST = 1


@pytest.mark.parametrize(
    "value",
    [
        Purge(dry_run=True),
        Cart(parts=[Cart(), Cart(parts=[Cart()])]),
        model(list[Purge | Copy], [Copy(rehearse=True), Purge(dry_run=True)]),
        model(Purge | Copy, Copy(rehearse=True), Field(discriminator="sort")),
        model(Pair, Pair(1, Purge(dry_run=True))),
        model(deque[Purge], [Purge(dry_run=True)]),
        model(OrderedDict[str, Purge], {"a": Purge(dry_run=True)}),
        model(Json[list[int]], "[1]"),
        model(Annotated[SecretStr, PlainSerializer(lambda secret: secret.get_secret_value())], "revealed"),
        RootModel[list[Purge]]([Purge(dry_run=True)]),
        Box[Purge](item=Purge(dry_run=True)),
    ],
    ids=repr,
)
def test_a_model_arrives_equal(value):
    assert validator(type(value))(payload(value)) == value


def test_other_readers_still_get_aliases_and_computed_fields():
    written = json.loads(payload([Purge(), Cart()]))
    assert written == [{"sort": "purge", "dryRun": False}, {"parts": [], "size": 0}]


def test_json_that_others_have_written_is_validated_as_before():
    assert validator(Purge)(b'{"dry_run":true,"dryRun":false}').dry_run
    with pytest.raises(Exception, match="colour: Extra inputs are not permitted"):
        validator(Cart)(b'{"size":0,"colour":1}')


@pytest.mark.parametrize(
    ("value", "declared", "refusal"),
    [
        (model(SecretStr, "hunter2"), None, "args.x: a secret would arrive as asterisks"),
        ({"a": ["hunter2", SecretStr("hunter2")]}, None, "args.a[1]: a secret"),
        (model(Any, {"a": SecretStr("hunter2")}), None, "args.x.a: a secret"),
        (
            model(Annotated[SecretStr, PlainSerializer(lambda _: "***")], "hunter2"),
            None,
            "args.x: would arrive",
        ),
        (model(str, "hunter2", Field("", exclude=True)), None, "args.x: is excluded"),
        (model(Any, "hunter2", Field(0, exclude=True)), None, "args.x: is excluded"),
        (SignedNote(draft="hunter2"), Note, "args.draft: is excluded"),
        (Memo("hunter2"), None, "args.draft: is excluded"),
        (model(Slip, Slip("hunter2")), None, "args.x.draft: is excluded"),
        (Nested(outer=["hunter2"]), None, "args.x: is left out, so its default would arrive"),
        (Form(n="hunter2"), Form, "args.n: does not match Form"),
        (Copy(), Purge, "args.sort: does not match Purge"),
        ({"n": "hunter2"}, Form, "args.n: does not match Form"),
        ({1: "a"}, None, "args: the key 1 must be a string; for other keys declare the type"),
        ({1: "a"}, dict, "args[1]: the key must be a string"),
        ({"counts": {1: {2: 3}}}, Form, "args.counts[1][2]: the key must be a string"),
        (Form(counts={1: object()}), None, "args.counts[1]: cannot be stored as JSON"),
    ],
)
def test_what_would_change_is_refused_with_its_path_and_without_its_value(value, declared, refusal):
    with pytest.raises(InvalidTask, match="^" + re.escape(refusal)) as caught:
        payload(value, declared)
    assert "hunter2" not in str(caught.value)


def test_a_result_with_a_masked_secret_archives_the_task():
    outcome = run(lambda task: {"login": model(SecretStr, "hunter2")})
    assert isinstance(outcome, Rejected)
    assert "result.login.x: a secret" in outcome.error


@pytest.mark.parametrize(
    ("value", "arrives"),
    [
        ({"n": "5", "counts": {1: "a"}, "unknown": 1}, Form(5, counts={1: "a"})),
        (Form("5", UUID(int=1), "A@B"), Form(5, str(UUID(int=1)), "a@b")),
        (None, Form()),
    ],
)
def test_input_is_still_converted_to_its_declared_type(value, arrives):
    assert validator(Form, may_be_absent=True)(payload(value, Form)) == arrives


def test_the_default_of_a_model_that_uses_enum_values_is_accepted():
    class Job(BaseModel, use_enum_values=True):
        stage: Stage = Stage.FIRST

    assert json.loads(payload(Job())) == {"stage": 1}


def test_fields_that_the_class_fills_in_are_not_refused(caplog):
    class Post(BaseModel):
        tags: Annotated[list[str] | None, AfterValidator(lambda tags: tags or [])] = None
        token: UUID = Field(default_factory=uuid4, exclude=True)

    @dataclass
    class Stamped:
        id: UUID = field(init=False, default_factory=uuid4)

    assert json.loads(payload(Post(), Post)) == {"tags": None}
    assert payload(one := Stamped()) == f'{{"id":"{one.id}"}}'.encode()
    assert len(caplog.messages) == 2


def test_a_result_omits_its_excluded_fields_with_a_warning(caplog):
    class Charge(BaseModel):
        id: int
        raw: str = Field("", exclude=True)

    assert run(lambda task: Charge(id=1, raw="reply")) == Succeeded(b'{"id":1}')
    assert "result.raw: is excluded" in caplog.text


def test_a_subclass_without_further_fields_is_sent():
    class Polite(Purge):
        pass

    assert payload(Polite(), Purge) == payload(Purge())


def test_input_that_may_be_valid_only_in_the_worker_is_sent():
    @dataclass
    class Upload:
        x: FilePath

    assert payload(Upload("/made/later"), Upload) == b'{"x":"/made/later"}'
    assert payload({"x": "/made/later"}, create_model("File", x=(FilePath, ...))) == b'{"x":"/made/later"}'


def as_argument(value, declared):
    return validator(declared)(payload(value, declared))


def as_argument_of_a_function(value, declared):
    arrived = []

    def take(value):
        arrived.append(value)

    take.__annotations__["value"] = declared
    assert run(handler("take")(take).bind(value)) == Succeeded()
    return arrived[0]


def as_result(value, declared):
    return validator(declared)(run(lambda task: value).result)


def as_step(value, declared):
    def step():
        return value

    step.__annotations__["return"] = declared
    return make_task(None).step("step", step)


ROUTES = [as_argument, as_argument_of_a_function, as_result, as_step]
NOON = datetime(2027, 3, 1, 12)


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize(
    ("value", "arrives"),
    [
        (Receipt(amount="9.996", at=NOON.replace(microsecond=5)), {"amount": 10, "at": NOON}),
        (model(list[Annotated[float, PlainSerializer(round)]], [1.2]), {"x": [1]}),
        (
            model(Annotated[list[int], PlainSerializer(lambda ids: sorted(set(ids)))], [2, 1, 1]),
            {"x": [1, 2]},
        ),
        (model(Annotated[int | None, PlainSerializer(lambda _: None)], 1), {"x": None}),
        (model(Metres, 1.2), {"x": 1}),
    ],
)
def test_a_types_own_serializer_is_intended(route, value, arrives, caplog):
    assert dict(route(value, type(value))) == arrives
    assert caplog.messages == []


@pytest.mark.parametrize("route", [as_result, as_step])
@pytest.mark.parametrize(
    ("value", "arrives", "warning"),
    [
        (model(Purge, DeepPurge()), {"x": Purge()}, ".x: DeepPurge would arrive as Purge, without depth"),
        (Summary(id=1, details="long"), {"id": 1, "details": ""}, ".details: is left out"),
    ],
)
def test_a_dropped_field_is_refused_in_arguments_and_gets_one_warning_in_results(
    route, value, arrives, warning, caplog
):
    for refusing in (as_argument, as_argument_of_a_function):
        with pytest.raises(InvalidTask, match=warning):
            refusing(value, type(value))
    for _ in range(2):
        assert dict(route(value, type(value))) == arrives
    (message,) = caplog.messages
    assert warning in message


def test_a_subclass_in_a_step_arrives_as_the_declared_class(caplog):
    assert as_step(DeepPurge(dry_run=True), Purge) == Purge(dry_run=True)
    assert "DeepPurge would arrive as Purge, without depth" in caplog.text


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (Price(1), ".cents: would arrive with a different value"),
        (model(str | date, DAY), ".x: date would arrive as str"),
        (model(Any, [math.nan]), ".x[0]: nan"),
        (model(dict, {1: "a", "1": "b"}), ".x[1]: the key would not arrive"),
    ],
)
def test_other_changes_are_refused_by_functions_and_get_a_warning_elsewhere(value, problem, caplog):
    for route in (as_argument, as_result):
        caplog.clear()
        assert type(route(value, type(value))) is type(value)
        assert problem in caplog.text
    assert type(as_step(value, type(value))) is type(value)
    with pytest.raises(InvalidTask, match=re.escape(problem)):
        as_argument_of_a_function(value, type(value))


def test_a_serializer_excuses_only_its_own_field():
    class Order(Receipt):
        price: Price

    with pytest.raises(InvalidTask, match=r": value\.price\.cents"):
        as_argument_of_a_function(Order(amount="0.001", at=NOON, price=Price(1)), Order)


def test_a_step_whose_result_is_refused_is_not_repeated():
    calls = []

    def count() -> dict:
        calls.append("count")
        return {1: 2}

    task = make_task(None)
    with pytest.raises(SkipRetry, match=r"result\[1\]: the key must be a string"):
        task.step("count", count)
    assert make_task(None, steps=task.steps).step("count", count) == {"1": 2}
    assert calls == ["count"]


def test_a_time_in_the_hour_that_repeats_is_accepted():
    assert payload(model(datetime, AMBIGUOUS)) == b'{"x":"2026-10-25T02:30:00+01:00"}'
    assert make_task(None, cursor=AMBIGUOUS).cursor.timestamp() == AMBIGUOUS.timestamp()


def test_a_field_without_a_type_arrives_as_json_with_one_warning(caplog):
    class Event(BaseModel):
        facts: dict[str, Any]

    for _ in range(2):
        assert payload(Event(facts={"on": DAY})) == b'{"facts":{"on":"2027-03-01"}}'
    (warning,) = caplog.messages
    assert "args.facts.on: date would arrive as str" in warning


def test_a_class_that_is_written_for_another_reader_is_refused_only_by_functions(caplog):
    class ForGo(BaseModel):
        day: Annotated[date, PlainSerializer(lambda day: f"{day:%d.%m.%Y}")]

    assert payload(ForGo(day=DAY)) == b'{"day":"01.03.2027"}'
    assert "args.day: does not match ForGo" in caplog.text
    assert payload([ForGo(day=DAY)], list[ForGo]) == b'[{"day":"01.03.2027"}]'
    with pytest.raises(InvalidTask, match=r"value\.day: invalid value"):
        as_argument_of_a_function(ForGo(day=DAY), ForGo)


def test_dicts_keep_their_order_and_unique_hashes_them_sorted():
    moved = OrderedDict(a=1, b=2)
    moved.move_to_end("a")
    new = DRAFTER.draft("k", {"z": Box(item={"b": 1, "a": 2}), "m": moved, "a": iter([1])}, unique=1).new
    assert decode(new.msg).payload == b'{"z":{"item":{"b":1,"a":2}},"m":{"b":2,"a":1},"a":[1]}'
    assert new.lock.endswith(sha256(b'{"a":[1],"m":{"a":1,"b":2},"z":{"item":{"a":2,"b":1}}}').hexdigest())


def test_outcomes_are_equal_whatever_the_order_of_their_keys():
    outcome = run(lambda task: {"b": 1, "a": 2})
    assert outcome.result == b'{"b":1,"a":2}'
    assert outcome in {Succeeded(b'{"a":2,"b":1}')}
    assert outcome not in (Succeeded(b'{"a":1,"b":2}'), Succeeded(b"{"), Succeeded())


@pytest.mark.parametrize("cursor", [DAY, (DAY, 7), {"after": [UUID(int=1), Decimal("1.10")]}, {DAY}, b"x"])
def test_a_cursor_keeps_its_types(cursor):
    task = make_task(None, cursor=cursor)
    assert task.cursor == cursor
    task.cursor = "2027-03-01"
    assert task.cursor == "2027-03-01"


@pytest.mark.parametrize(
    ("cursor", "plain", "warning"),
    [
        ((DAY, Price(1)), ["2027-03-01", {"cents": 100}], "cursor[1]: Price would arrive as dict"),
        (Price(1), {"cents": 100}, "cursor: Price would arrive as dict"),
    ],
)
def test_a_cursor_with_another_class_comes_back_as_json_with_one_warning(cursor, plain, warning, caplog):
    task = make_task(None, cursor=(DAY, 1))
    for _ in range(2):
        task.cursor = cursor
        assert task.cursor == plain
    (message,) = caplog.messages
    assert warning in message


def test_a_cursor_that_an_older_version_has_replaced_is_read_as_json():
    assert Steps(fields_of({}, DAY) | {"cursor": b"[7]"}).cursor == [7]


def test_oversized_arguments_are_refused_before_they_are_searched_or_validated():
    with pytest.raises(PayloadTooLarge, match=r"k: the arguments are \d+ bytes long; max_payload is 1048576"):
        payload([math.nan, *[{"id": None}] * 100_000])
    written = []
    row = create_model("Row", x=(Annotated[str, PlainSerializer(lambda x: written.append(x) or x)], ...))
    with pytest.raises(PayloadTooLarge, match="at least"):
        payload([row(x="x" * 100_000) for _ in range(100)], int)
    assert len(written) == 11
