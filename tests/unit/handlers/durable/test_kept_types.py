"""A step without a return type keeps the types of its result, as the cursor does."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

import pytest
from pydantic import BaseModel, Field, PlainSerializer

from chronosd.broker.tasks.steps import is_note_field
from chronosd.handlers.durable.steps import Steps, fields_of
from chronosd.testing import assert_idempotent, run


@dataclass
class User:
    name: str


@dataclass
class Line:
    price: Decimal
    rounded: Annotated[Decimal, PlainSerializer(float)]


class Order(BaseModel):
    due: date = Field(serialization_alias="dueAt")
    lines: list[Line]


def replayed(fields):
    steps = Steps(fields)
    steps.ledger.is_sync = True
    return steps.step("price", lambda: pytest.fail("the step was called again"), (), {})


def sync_doubles(task):
    return str(task.step("price", lambda: Decimal("1.5")) * 2)


async def async_doubles(task):
    return str(await task.step("price", lambda: Decimal("1.5")) * 2)


@pytest.mark.parametrize("doubles", [sync_doubles, async_doubles])
def test_a_decimal_is_doubled_in_the_first_attempt_and_in_a_replay(doubles):
    assert run(doubles).result == b'"3.0"'
    assert_idempotent(doubles)


@pytest.mark.parametrize(
    ("value", "arrives"),
    [
        ({"rows": [(date(2027, 3, 1), UUID(int=1))], "at": datetime(2027, 3, 1, tzinfo=UTC)}, None),
        (b"\xff", None),
        (
            Order(due=date(2027, 3, 1), lines=[Line(Decimal("1.5"), Decimal("0.1"))]),
            {"dueAt": date(2027, 3, 1), "lines": [{"price": Decimal("1.5"), "rounded": 0.1}]},
        ),
        ({"price": Decimal("1.5"), "user": User("ann")}, {"price": Decimal("1.5"), "user": {"name": "ann"}}),
        (
            {"3", Decimal(2), "1", Decimal(4)},
            ["1", Decimal(2), "3", Decimal(4)],
        ),  # in a fixed order
    ],
)
def test_a_replay_has_the_same_types(value, arrives):
    assert replayed(fields_of({"price": value})) == (arrives or value)


def test_a_result_without_stored_types_is_replayed_as_plain_json():
    assert replayed({"step:price": b'"1.5"'}) == "1.5"


def test_an_older_worker_finds_plain_json_and_a_note_that_it_skips():
    fields = fields_of({"price": Decimal("1.5")})
    assert fields.pop("step:price") == b'"1.5"'
    assert [*map(is_note_field, fields)] == [True]


def test_types_are_ignored_if_another_attempt_has_stored_the_result():
    assert replayed(fields_of({"price": Decimal("1.5")}) | {"step:price": b'"2"'}) == "2"


def test_plain_json_needs_no_note():
    assert fields_of({"price": {"cents": [150]}}) == {"step:price": b'{"cents":[150]}'}


@pytest.mark.parametrize(
    ("declared", "value", "arrives"),
    [
        (dict, {"price": Decimal("1.5")}, {"price": Decimal("1.5")}),
        (list, (Decimal("1.5"), (1, 2)), [Decimal("1.5"), (1, 2)]),
        (list[dict[str, Any]] | None, [{"on": date(2027, 3, 1)}], [{"on": date(2027, 3, 1)}]),
        (dict[str, str], {"price": Decimal("1.5")}, {"price": "1.5"}),
    ],
)
def test_types_are_kept_where_the_return_type_leaves_them_open(declared, value, arrives, caplog):
    def read() -> declared:
        return value

    assert run(lambda task: task.step("read", read) == arrives).result == b"true"
    assert "does not arrive equal" not in caplog.text
