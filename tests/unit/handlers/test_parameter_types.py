"""The names of the types that the console's form shows."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Annotated

import pytest
from pydantic import BaseModel, Field

from chronosd import Task, handler
from chronosd.handlers.handler import make_handler
from chronosd.handlers.parameter_types import parameter_types


@dataclass
class Report:
    months: list[date]


class Order(BaseModel):
    total: Decimal = Field(alias="sum")


def of_dataclass(task: Task[Report]) -> None: ...
def of_model(task: Task[Order]) -> None: ...
def of_dict(task: Task[dict]) -> None: ...


@pytest.mark.parametrize(
    ("func", "types"),
    [(of_dataclass, {"months": "list[date]"}), (of_model, {"sum": "Decimal"}), (of_dict, {})],
)
def test_a_handler_that_takes_the_task_has_the_fields_of_its_type(func, types):
    assert parameter_types(make_handler("k", func)) == types


def test_a_function_has_its_annotated_parameters_without_their_metadata():
    @handler("parameter-types")
    def charge(day: date | None, untyped, token: Annotated[str, "hunter2"] = "hunter2", **rest: int): ...

    assert parameter_types(make_handler("parameter-types", charge)) == {"day": "date | None", "token": "str"}
