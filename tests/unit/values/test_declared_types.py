"""A value arrives as the class that it was sent as, or there is an error; a status shows declared fields."""

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum, StrEnum
from typing import Annotated, Literal, TypedDict

import pytest
from pydantic import BaseModel, BeforeValidator, Field, PlainSerializer

from chronosd import InvalidTask, Kind, Signal, SkipRetry, State, current_task, handler
from chronosd.handlers.outcome import Rejected, Sleeping, Succeeded, from_result
from chronosd.testing import RecordingClient, make_task, run
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture


class Approved(BaseModel):
    by: str


class Denied(BaseModel):
    by: str


class Named(BaseModel, populate_by_name=True):
    first_name: str = Field(alias="firstName")


class Revoked(Approved):
    pass


class Escalated(BaseModel):
    by: str
    type: Literal["escalated"] = "escalated"


class WithSecret(Approved):
    password: str


class Color(Enum):
    RED = 1


class Size(Enum):
    SMALL = 1


class Plan(StrEnum):
    FREE = "free"


type Decision = Approved | Denied

Encrypted = Annotated[
    str,
    PlainSerializer(lambda text: {"reversed": text[::-1]}),
    BeforeValidator(lambda value: value["reversed"][::-1] if isinstance(value, dict) else value),
]


class Account(BaseModel):
    iban: Encrypted


@dataclass
class Card:
    number: Encrypted


class Row(TypedDict):
    iban: Encrypted


SECRET = WithSecret(by="a", password="hunter2")


def outcome_of(func, **fields):
    return run(handler("test")(func).bind(), **fields)


@pytest.mark.parametrize(
    ("declared", "value", "problem"),
    [
        (Approved | Denied, Denied(by="a"), "result: Denied would arrive as Approved"),
        (dict[str, list[Decision]], {"x": [Denied(by="a")]}, "result.x[0]: Denied would arrive as Approved"),
        (Approved | Revoked, Revoked(by="a"), "Revoked would arrive as Approved"),
        (Color | Size, Size.SMALL, "Size would arrive as Color"),
    ],
)
def test_a_value_that_would_arrive_as_another_member_of_its_union_is_rejected(declared, value, problem):
    assert problem in from_result(value, declared).error
    with pytest.raises(InvalidTask, match="to tell them apart"):
        RecordingClient().enqueue(Kind("k", declared), value)


@pytest.mark.parametrize("value", [Approved(by="a"), Escalated(by="a"), SECRET])
def test_distinct_members_and_subclasses_are_stored(value):
    assert json.loads(from_result(value, Approved | Escalated).result) == value.model_dump()


def test_a_step_does_not_store_a_result_that_a_rerun_would_read_as_another_member():
    def decide() -> Decision:
        return Denied(by="a")

    task = make_task({})
    with pytest.raises(SkipRetry, match="Denied would arrive as Approved"):
        task.step("decide", decide)
    assert task.steps == {}


@pytest.mark.parametrize("value", [Color.RED, {"colors": [Color.RED]}])
def test_an_enum_is_rejected_in_an_untyped_step_and_in_a_cursor(value):
    outcome = outcome_of(lambda: current_task().step("pick", lambda: value))
    assert isinstance(outcome, Rejected)
    assert "name Color in the function's return annotation" in outcome.error
    with pytest.raises(InvalidTask, match=r"Color\.RED would come back as its value"):
        make_task({}).cursor = value


def test_an_enum_that_comes_back_equal_is_accepted():
    def pick() -> Color:
        return Color.RED

    task = make_task({})
    task.cursor = Plan.FREE
    assert task.step("typed", pick) is Color.RED
    assert task.step("untyped", lambda: Plan.FREE) == task.cursor == Plan.FREE


@pytest.mark.parametrize(
    ("declared", "value", "shown"),
    [
        (Approved, SECRET, {"by": "a"}),
        (dict[str, list[Approved]], {"x": [SECRET]}, {"x": [{"by": "a"}]}),
        (Account, Account(iban="DE1"), {"iban": {"reversed": "1ED"}}),
        (Encrypted, "DE1", {"reversed": "1ED"}),
        (Named, Named(firstName="a"), {"firstName": "a"}),
        (Named, {"first_name": "a", "password": "x"}, {"first_name": "a"}),
        (
            dict[datetime, Approved],
            {datetime(2027, 1, 1, tzinfo=UTC): SECRET},
            {"2027-01-01T00:00:00+00:00": {"by": "a"}},
        ),
    ],
)
def test_a_status_shows_only_declared_fields_and_decrypts_nothing(declared, value, shown):
    def work():
        return value

    work.__annotations__ = {"return": declared}
    client = RecordingClient(inline=True)
    status = client.status(client.enqueue(handler("work", retention=60)(work).bind()), type=declared)
    assert (status.state, status.to_json()["result"]) == (State.COMPLETED, shown)


@pytest.mark.parametrize("declared", [Encrypted, list[Encrypted], Row])
def test_a_wait_rejects_a_type_whose_serializer_no_sender_runs(declared):
    for wait in (
        lambda: current_task().wait_for("iban", timeout=60, type=declared),
        lambda: current_task().first("race", {"iban": Signal("iban", declared)}, timeout=60),
    ):
        outcome = outcome_of(wait)
        assert isinstance(outcome, Rejected)
        assert "signal 'iban': its type has a serializer" in outcome.error


@pytest.mark.parametrize("value", [Account(iban="DE1"), Card("DE1")])
def test_a_signal_that_carries_its_serializer_is_stored_encrypted(value):
    client = RecordingClient(inline=True)
    wait = handler("wait")(lambda: current_task().wait_for("iban", timeout=60, type=type(value)) == value)
    info = client.enqueue(wait.bind())
    (task,) = client.enqueued
    assert isinstance(task.outcome, Sleeping)
    client.signal(info, "iban", value)
    assert list(task.signals["iban"].values()) == [{"reversed": "1ED"}]
    assert task.outcome == Succeeded(b"true")


def test_a_wait_accepts_a_serializer_that_only_formats():
    shouted = Annotated[str, PlainSerializer(str.upper)]
    assert isinstance(outcome_of(lambda: current_task().wait_for("name", timeout=60, type=shouted)), Sleeping)


def test_a_wait_that_has_its_result_is_replayed_with_any_type():
    outcome = outcome_of(
        lambda: current_task().wait_for("iban", timeout=60, type=Encrypted), steps={"iban": "DE1"}
    )
    assert outcome == Succeeded(b'"DE1"')
