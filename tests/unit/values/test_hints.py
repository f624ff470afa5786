"""An alias, a type parameter, a sentinel or a frozendict has the effects of the plain form."""

import builtins
import json
from collections.abc import Awaitable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, Literal, NewType

import pytest
from pydantic import MISSING, BaseModel, Field, PlainSerializer, SecretStr
from typing_extensions import sentinel

from chronosd import HandlerError, InvalidTask, Kind, PayloadTooLarge, Task, handler
from chronosd.client.draft import Drafter
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.earlier_results import earlier_of, result_reader
from chronosd.handlers.handler import make_handler
from chronosd.handlers.parameter_types import parameter_types
from chronosd.handlers.signature import args_type, return_type
from chronosd.values.fingerprint import fingerprint, shape_of
from chronosd.values.hints import plain_hint
from chronosd.values.round_trip import encode_value
from tests.support.apps.application import own_application  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("own_application")

MAX = 100_000
UNSET = sentinel("UNSET")
DAY = date(2027, 3, 1)


class Page[T](BaseModel):
    items: list[T]


@dataclass
class Order:
    tags: Tags
    count: int = 1


type Row = dict[str, Any]
type Tags = set[str]
type Many[T] = list[T]
type Maybe[T] = T | None
type Swapped[K, V] = dict[V, K]
type Paged[U] = Page[U]
type Quoted = list["Order"]
type Tree = dict[str, Tree] | date
type Nested[T] = list[Nested[T]] | T
type Endless = list[Endless]
type Unknown = list[Undefined]  # noqa: F821
type Job[T] = Task[T]
type Later[T] = Awaitable[T]
type Due = date | UNSET
type Reversed = Annotated[str, PlainSerializer(lambda text: text[::-1])]


def declare(hint, *default, **options):
    def f(x):
        return x

    f.__annotations__, f.__defaults__ = {"x": hint, "return": hint}, default
    return handler("f", **options)(f)


def step_result(hint, value):
    def load():
        return value

    load.__annotations__ = {"return": hint}
    steps = Steps({})
    steps.ledger.is_sync = True
    return steps.step("load", load, (), {})


@pytest.mark.parametrize(
    ("written", "plain"),
    [
        (Row, dict[str, Any]),
        (Many[Many[Tags]], list[list[set[str]]]),
        (Many, list[Any]),
        (Maybe[Row], dict[str, Any] | None),
        (Swapped[int, str], dict[str, int]),
        (Paged[date], Page[date]),
        (Quoted, list[Order]),
        (Annotated[Tags, "note"], Annotated[set[str], "note"]),
        (tuple[NewType("Id", int), ...], tuple[int, ...]),
        (Due | None, date | None),
        (Many[Tree], list[Tree]),
        *((hint, hint) for hint in (Nested[int], Unknown, Literal["Row"], int | MISSING)),
    ],
)
def test_a_hint_is_reduced_to_its_plain_form(written, plain):
    assert plain_hint(written) == plain


@pytest.mark.parametrize(
    "hint", [Row, Maybe[Row], NewType("Line", Row), Annotated[Row, "note"], Mapping[str, Any], Maybe]
)
def test_a_step_keeps_the_types_that_its_hint_leaves_open(hint):
    assert step_result(hint, {"price": Decimal("1.10")})["price"] * 2 == Decimal("2.20")


@pytest.mark.parametrize(
    ("hint", "value"),
    [(Tree, {"a": {"b": DAY}}), (Nested[date], [DAY, [DAY]]), (Endless, [[]]), (Due, DAY), (Tags, {"a"})],
)
def test_arguments_and_results_arrive_as_the_aliased_type(hint, value):
    function = declare(hint, unique="1h")
    assert Drafter("chronos", MAX).draft(function.bind(value)).fingerprint
    assert make_handler("f", function).validate(function.bind(value).payload) == {"x": value}
    assert result_reader(hint, "the signal")(encode_value(value, "value", MAX)) == value
    assert step_result(hint, value) == value


def test_a_parameter_with_a_sentinel_is_validated():
    function = declare(date | UNSET, UNSET)
    assert function.bind().payload == function.bind(UNSET).payload == b"{}"
    assert make_handler("f", function).validate(b'{"x":"2027-03-01"}') == {"x": DAY}
    with pytest.raises(InvalidTask, match="expected date, got str"):
        function.bind("2027-03-01")


def test_aliases_of_task_and_awaitable_are_recognised():
    def f(task: Job[Order]) -> Later[Row]: ...

    assert (args_type(f), return_type(f)) == (Order, dict[str, Any])
    with pytest.raises(HandlerError, match="takes a Task as x"):
        make_handler("f", declare(Job[int]))


class Loader[K]:
    def load[V](self) -> "dict[K, V]": ...


def test_a_string_annotation_may_name_type_parameters():
    assert return_type(Loader().load) == dict[Any, Any]


def test_the_serializer_in_an_alias_runs():
    assert declare(Many[Reversed]).bind(["abc"]).payload == b'{"x":["cba"]}'


def test_the_published_types_are_plain():
    def f(task: Job[Order]): ...

    assert parameter_types(make_handler("f", f)) == {"tags": "set[str]", "count": "int"}


def test_the_results_of_a_group_that_do_not_fit_an_aliased_list_are_an_error():
    with pytest.raises(Exception, match="the list of the group's results is not a valid list"):
        earlier_of(group_results=["a"]).prev_result(Many[int])


@pytest.mark.parametrize(
    ("hint", "first", "second"),
    [
        (Tags, ["a", "b"], ["b", "a"]),
        (Many[Maybe[Tags]], [["a", "b"]], [["b", "a"]]),
        (Maybe[Order], {"tags": ["a", "b"]}, {"tags": ["b", "a"], "count": 1}),
    ],
)
def test_equal_calls_of_an_aliased_type_have_one_fingerprint(hint, first, second):
    drafter, kind = Drafter("chronos", MAX), Kind("k", hint, unique="1h")
    assert drafter.draft(kind, first).fingerprint == drafter.draft(kind, second).fingerprint


@dataclass
class Box[T: set[str]]:
    content: T
    labels: Annotated[frozenset[str], "note"] | None = None
    sizes: list[int] = field(default_factory=list)


class Node(BaseModel):
    names: set[str] = Field(default={"z"}, serialization_alias="content")
    labels: list[Node] = []


_LIST, _OBJECT = ["b", "a"], {"content": ["b", "a"], "labels": ["d", "c"]}
STORED_BY_2_0_0 = [
    (list[str], _LIST, "02d8bc3008a9bb0d"),
    (set[str], _LIST, "0473ef2dc0d324ab"),
    (Annotated[set[str] | None, "note"], _LIST, "0473ef2dc0d324ab"),
    (set[str] | list[str], _LIST, "02d8bc3008a9bb0d"),
    (set[str] | MISSING, _LIST, "02d8bc3008a9bb0d"),
    (tuple[set[str], ...], [_LIST], "db8992cf941b185a"),
    (tuple[set[str], set[str]], [_LIST, _LIST], "4f9af3021d76dc1c"),
    (Sequence[frozenset[str]], [_LIST], "db8992cf941b185a"),
    (Mapping[str, set[str]], _OBJECT, "bc381b9053394774"),
    (Box, _OBJECT, "9bfebf13b5d30f54"),
    (Box[set[str]] | None, _OBJECT, "9bfebf13b5d30f54"),
    (Node, {"content": _LIST, "labels": [{"labels": [{}]}]}, "c17ebfb21856649d"),
]


@pytest.mark.parametrize(("hint", "value", "stored"), STORED_BY_2_0_0)
def test_the_fingerprint_of_a_type_without_aliases_stays_as_it_was_stored(hint, value, stored):
    assert fingerprint(json.dumps(value).encode(), shape_of(hint))[:16] == stored


@pytest.mark.python315
@pytest.mark.parametrize(
    "entries",
    [{"a": float("nan")}, {"a": SecretStr("x")}, {1: 2}, {"a": 2**70}, {"a": object()}, {"a": "x" * MAX}],
)
def test_a_frozendict_is_rejected_like_a_dict(entries):
    def error(value):
        with pytest.raises((InvalidTask, PayloadTooLarge)) as raised:
            encode_value({"row": value}, "args", MAX)
        return raised.type, str(raised.value) if raised.type is InvalidTask else ""

    assert error(builtins.frozendict(entries)) == error(entries)


@pytest.mark.python315
def test_a_frozendict_is_stored_and_compared_like_a_dict():
    def stored(cls):
        value = cls(z={"b", "a", "c"}, a=b"\xff", m=Page[int](items=[1]))
        draft = Drafter("chronos", MAX).draft("k", value, unique="1h")
        return encode_value(value, "args", MAX), draft.digest, draft.fingerprint

    assert stored(builtins.frozendict) == stored(dict)
    assert shape_of(builtins.frozendict[str, Tags]) == {"each": {"is_set": True}}


@pytest.mark.python315
def test_a_step_keeps_the_types_in_a_frozendict():
    frozen, row = builtins.frozendict, {"price": Decimal("1.10")}
    for returned in (row, frozen(row)):
        (result,) = step_result(list[frozen[str, Any]], [returned])
        assert (type(result), result) == (frozen, row)
    assert step_result(Any, frozen(row)) == row
