"""A function's arguments arrive equal, or the call is refused."""

import enum
import functools
import threading
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from inspect import Parameter
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, SecretStr

from chronosd import DuplicateTask, InvalidTask, handler
from chronosd.handlers.loading.load import make_handler
from chronosd.testing import Postponed, RecordingClient, Rejected, Succeeded, run

ID = UUID(int=7)
NOW = datetime(2026, 1, 2, 3, 4, 5, 6, UTC)
UNTYPED = Parameter.empty


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Point:
    y: int
    x: int


class User(BaseModel):
    user_id: int = Field(serialization_alias="userId")
    friend: "User | None" = None


class Admin(User):
    level: int


class Row(TypedDict):
    at: date


def taking(hint):
    """A function with one parameter of this type, and the list of the values that it gets."""
    got = []

    def take(value):
        got.append(value)

    take.__annotations__ = {} if hint is UNTYPED else {"value": hint}
    return handler("take")(take), got


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (int, 2**63),
        (str, "<\u2028é"),
        (bytes, b"text"),
        (UUID, ID),
        ("UUID | None", ID),
        (datetime, NOW),
        (timedelta, timedelta(days=1, microseconds=1)),
        (Decimal, Decimal("1.10")),
        (Path, Path("a/b")),
        (Colour, Colour.RED),
        (Point, Point(1, 2)),
        (list[User], [User(user_id=1, friend=User(user_id=2))]),
        (Row | None, {"at": NOW.date()}),
        (dict[int, set[UUID]], {1: {ID}}),
        (tuple[int, str], (1, "a")),
        (Iterable[int] | None, [1, 2]),
        (UNTYPED, {"b": [1, None, 0.1], "a": 2**64 - 1}),
        ("OnlyForTypeCheckers", 5),
    ],
)
def test_a_value_arrives_equal(hint, value):
    take, got = taking(hint)
    assert run(take.bind(value)) == Succeeded()
    assert (got, type(got[0])) == ([value], type(value))


@pytest.mark.parametrize(
    ("hint", "value", "problem"),
    [
        (int, "seven", "expected int, got str$"),
        (int, "7", "expected int, got str '7'$"),
        (int, None, "expected int, got None$"),
        (int, 1.5, "expected int, got float 1.5$"),
        (int, "4111111111111111", "expected int, got str$"),
        (int | None, "x" * 9999, r"expected (Optional\[int\]|int \| None), got str$"),
        (str, [1], "expected str, got list$"),
        (dict[str, int], {"pin": "1234"}, "pin: expected int, got str$"),
        (int, 2**70, "exceeds 64 bits"),
        (dict, None, "expected dict, got None"),
        (SecretStr, 1234, "expected SecretStr, got int$"),
        (dict[str, int], {"db_pw": "1234"}, "db_pw: expected int, got str$"),
        (int | str, 1.5, r"expected int \| str, got float 1.5$"),
        (Annotated[int, Field(gt=0)] | None, "a", r"expected int \| None, got str$"),
        (list[Point], 5, r"expected list\[Point\], got int 5$"),
        (str, ID, "expected str, got UUID"),
        (float, float("nan"), "cannot be stored"),
        (str, b"\xff", "expected str, got bytes"),
        (Literal["a"], "b", "invalid value: Input should be 'a'"),
        (Annotated[int, Field(gt=0)], 0, "greater than 0"),
        (list[int], [1, "2"], r"\[1\]: expected int, got str '2'"),
        (list[str], {ID}, "items would not arrive equal"),
        (Point, {"y": 1, "x": 2}, r"expected Point, got dict; pass Point\(\*\*data\)"),
        (Row, {"at": NOW.date(), "more": 1}, "the key would not arrive"),
        (dict[str, Any], {"at": NOW}, "expected a JSON value, got datetime"),
        (dict, {1: 2}, "the key must be a string"),
        (SecretStr, SecretStr("x"), "asterisks"),
        (UNTYPED, SecretStr("x"), "asterisks"),
        (UNTYPED, ID, "annotate the parameter"),
        (UNTYPED, [{"at": NOW}], "annotate the parameter"),
        (UNTYPED, Decimal(1), "annotate the parameter"),
        (UNTYPED, (1, 2), "annotate the parameter"),
        (UNTYPED, Point(1, 2), "annotate the parameter"),
        (UNTYPED, object(), "cannot be stored"),
        ("OnlyForTypeCheckers", ID, "TYPE_CHECKING"),
        (threading.Event, threading.Event(), "cannot be stored"),
    ],
)
def test_a_value_that_would_change_is_refused(hint, value, problem):
    with pytest.raises(InvalidTask, match=f"^take: value.*{problem}"):
        taking(hint)[0].bind(value)


@pytest.mark.parametrize("hint", [UNTYPED, dict, dict[str, Any]])
def test_the_advice_for_a_tuple_in_a_dict_is_to_pass_a_list(hint):
    take, got = taking(hint)
    with pytest.raises(InvalidTask, match=r"value\.size: .*; pass a list"):
        take.bind({"size": (1, 2)})
    run(take.bind({"size": [1, 2]}))
    assert got == [{"size": [1, 2]}]


def test_the_advised_annotation_keeps_a_tuple_in_a_dict():
    value = {"size": (1, 2), "name": "a"}
    with pytest.raises(InvalidTask, match=r"annotate the parameter with its type and the types of any items"):
        taking(UNTYPED)[0].bind(value)
    take, got = taking(dict[str, tuple[int, int] | str])
    run(take.bind(value))
    assert got == [value]


def test_a_collection_arrives_as_the_declared_one():
    for hint, value in [(Sequence[int], (1,)), (Iterable[int], {1}), (list[int], (1,))]:
        take, got = taking(hint)
        run(take.bind(value))
        assert got == [[1]]


def test_the_payload_has_the_order_of_the_parameters_then_sorted_keywords():
    @handler("f")
    def f(z, queue: int = 1, *, key="<", **rest: User):
        return rest["a"].user_id

    assert f.bind(queue=2, z={"b": 1, "a": 2}).payload == b'{"z":{"b":1,"a":2},"queue":2}'
    call = f.bind(0, self=User(user_id=1), a=User(user_id=2))
    assert list(call.args) == ["z", "queue", "key", "a", "self"]
    assert run(call) == Succeeded(b"2")


def test_a_function_and_a_dataclass_share_a_unique_lock():
    @handler("point", unique="1m")
    def point(y: int, x: int = 2): ...

    client = RecordingClient()
    client.enqueue("point", Point(1, 2), unique="1m")
    with pytest.raises(DuplicateTask):
        client.enqueue(point.bind(1))


def test_defaults_that_json_cannot_hold_are_left_to_the_worker():
    unset = object()

    @handler("f")
    def f(limit: int = None, since=unset, tags=(), lock: threading.Event | None = None):  # noqa: RUF013
        assert (limit, since, tags, lock) == (None, unset, (), None)

    assert f.bind().payload == b"{}"
    assert run(f.bind()) == Succeeded()


@pytest.mark.parametrize(
    ("args", "kwargs", "problem"),
    [
        ((), {}, "missing argument 'value'"),
        ((1, 2), {}, "too many"),
        ((1,), {"value": 1}, "multiple values"),
        ((), {"valeu": 1}, "did you mean"),
        ((1,), {"countdown": 1}, "using"),
    ],
)
def test_a_call_that_does_not_fit_is_refused_without_a_client(args, kwargs, problem):
    with pytest.raises(InvalidTask, match=problem) as caught:
        taking(int)[0].enqueue(*args, **kwargs)
    assert isinstance(caught.value, TypeError)


def test_payloads_of_other_producers_are_validated():
    @handler("f")
    def f(at: Point | None = None): ...

    assert make_handler("f", f).validate(b"null") == {}
    assert run(f, {"at": {"x": 1, "y": 2, "newer": 3}}) == Succeeded()
    for wrong in ({"at": "private"}, [1]):
        outcome = run(f, wrong)
        assert isinstance(outcome, Rejected)
        assert "private" not in outcome.error
    newer = run(f, {"dry_run": True})
    assert isinstance(newer, Postponed)
    assert (newer.charge, newer.error) == (False, "the function has no parameter 'dry_run'")


@pytest.mark.parametrize(
    ("wrap", "supplied", "args"),
    [
        (lambda f: lambda *args, **kwargs: f(*args, **kwargs), (), (1, ID)),
        (lambda f: lambda *args: f(*args), (), (1, ID)),
        (lambda f: lambda key, *args, **kwargs: f(key, *args, **kwargs), (), (1, ID)),
        (lambda f: lambda ident: f(1, ident), (), (ID,)),
        (lambda f: lambda *args, **kwargs: f(1, *args, **kwargs), ["first"], (ID,)),
        (lambda f: lambda **kwargs: f(first=1, **kwargs), ["first"], (ID,)),
        (functools.cache, (), (1, ID)),
    ],
)
def test_decorators_below_get_the_arguments(wrap, supplied, args):
    def add(first: int, ident: "UUID"):
        return first + ident.int

    async def add_async(first: int, ident: "UUID"):
        return add(first, ident)

    for func in (add, add_async):
        decorated = handler("add", supplied=supplied)(functools.wraps(func)(wrap(func)))
        assert run(decorated.bind(*args)) == Succeeded(b"8")
