"""One table of scenarios for ``unique`` and ``debounce``, run with every pair of ways to enqueue.

An intended difference is marked with its reason.
"""

import json
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from itertools import product
from typing import Any

import pytest
from click.testing import CliRunner
from pydantic import BaseModel, Field

from chronosd import Client, DuplicateTask, InvalidTask, Kind, handler
from chronosd.broker.admin.kinds import Publication
from chronosd.cli.enqueue import enqueue as enqueue_command
from chronosd.client.catalog import describe
from chronosd.handlers.kind import declarations
from chronosd.testing import RecordingClient
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.usefixtures("own_application")

WITH_IMPORT = ("function", "name")
WAYS = (*WITH_IMPORT, "name without import", "command")

NOT_CONVERTED = "its values are not converted"
NO_KEY_FUNCTION = "A key function cannot be published"


class Payment(BaseModel):
    order: int
    cents: int


class Invoice(BaseModel):
    number: int = Field(serialization_alias="no")
    rate: float = Field(1.0, serialization_alias="fx")
    notes: list[str] = Field(default_factory=list)
    corrects: Invoice | None = None


@dataclass
class Point:
    y: float
    x: float = 0
    tags: set[str] = field(default_factory=set)


def pay(payment: Payment): ...
def tip(amount: float): ...
def bill(invoices: list[Invoice]): ...
def draw(points: dict[str, Point]): ...
def send(to: str, copies: int = 1, **more): ...
def label(tags: set[str]): ...
def store(value): ...
def count(by_id: dict[int, str]): ...
def close(day: date, total: Decimal): ...
def remind(at: datetime): ...
def tick(): ...


@dataclass(frozen=True)
class Scenario:
    target: Any
    """A function, or the type of a `Kind`."""
    values: Any
    """The arguments in Python."""
    text: str
    """The arguments by name."""
    is_equal: bool = True
    without_import: str = ""
    """The intended difference."""
    options: dict[str, Any] = field(default_factory=dict)


PAYMENT = {"payment": Payment(order=1, cents=5)}
TOTAL = {"day": date(2026, 2, 3), "total": Decimal("5.5")}
NOON = {"at": datetime(2026, 2, 3, 12, tzinfo=UTC)}
SCENARIOS = {
    "no arguments": Scenario(tick, {}, "{}"),
    "model": Scenario(pay, PAYMENT, '{"payment": {"order": 1, "cents": 5}}'),
    "order of fields": Scenario(pay, PAYMENT, '{"payment": {"cents": 5, "order": 1}}'),
    "int for a float": Scenario(tip, {"amount": 10}, '{"amount": 10}'),
    "float and int": Scenario(tip, {"amount": 10.0}, '{"amount": 10}'),
    "int and exponent": Scenario(tip, {"amount": 10}, '{"amount": 1e1}'),
    "order of parameters": Scenario(send, {"to": "<é>", "b": 1, "a": 2}, '{"a": 2, "b": 1, "to": "<é>"}'),
    "default passed": Scenario(send, {"to": "a"}, '{"copies": 1, "to": "a"}'),
    "default omitted": Scenario(send, {"to": "a", "copies": 1}, '{"to": "a"}'),
    "defaults of models": Scenario(
        bill,
        {"invoices": [Invoice(number=2, corrects=Invoice(number=1))]},
        '{"invoices": [{"no": 2, "corrects": {"no": 1}}]}',
    ),
    "defaults of dataclasses": Scenario(draw, {"points": {"p": Point(1)}}, '{"points": {"p": {"y": 1}}}'),
    "set": Scenario(label, {"tags": {"a", "b"}}, '{"tags": ["b", "a", "b"]}'),
    "no type": Scenario(store, {"value": {"b": [1.0], "a": None}}, '{"value": {"a": null, "b": [1]}}'),
    "numbers as keys": Scenario(count, {"by_id": {2: "b", 10: "a"}}, '{"by_id": {"10": "a", "2": "b"}}'),
    "date and decimal": Scenario(close, TOTAL, '{"day": "2026-02-03", "total": "5.5"}'),
    "datetime": Scenario(remind, NOON, '{"at": "2026-02-03T12:00:00+00:00"}'),
    "Kind": Scenario(Payment, PAYMENT["payment"], '{"cents": 5, "order": 1}'),
    "Kind with defaults": Scenario(Point, Point(1.0, tags={"a", "b"}), '{"y": 1, "tags": ["b", "a"]}'),
    "constant key": Scenario(tip, {"amount": 1.0}, '{"amount": 1}', options={"key": 42}),
    "other field": Scenario(pay, PAYMENT, '{"payment": {"order": 5, "cents": 1}}', is_equal=False),
    "other fraction": Scenario(tip, {"amount": 10.5}, '{"amount": 10}', is_equal=False),
    "other than the default": Scenario(send, {"to": "a", "copies": 2}, '{"to": "a"}', is_equal=False),
    "order of a list": Scenario(store, {"value": [1, 2]}, '{"value": [2, 1]}', is_equal=False),
    "true and 1": Scenario(store, {"value": True}, '{"value": 1}', is_equal=False),
    "long numbers": Scenario(store, {"value": 2**53 + 1}, '{"value": 9007199254740992.0}', is_equal=False),
    "text for a number": Scenario(tip, {"amount": 10}, '{"amount": "10"}', without_import=NOT_CONVERTED),
    "number for a decimal": Scenario(
        close, TOTAL, '{"day": "2026-02-03", "total": 5.5}', without_import=NOT_CONVERTED
    ),
    "spelling of a time": Scenario(remind, NOON, '{"at": "2026-02-03T12:00Z"}', without_import=NOT_CONVERTED),
    "key function": Scenario(
        send, {"to": "a"}, '{"to": "a"}', without_import=NO_KEY_FUNCTION, options={"key": lambda to: to}
    ),
}


@contextmanager
def not_imported():
    imported = declarations.pop()
    try:
        yield
    finally:
        declarations.append(imported)


def declare(scenario, options):
    """Returns the positional arguments of ``enqueue`` for a call through the function or Kind."""
    if isinstance(scenario.target, type):
        kind = Kind("k", scenario.target, **options)
        kind.handler(lambda task: None)
        return kind, scenario.values
    return (handler("k", **options, **scenario.options)(scenario.target).bind(**scenario.values),)


def expected(scenario, ways):
    if scenario.without_import == NO_KEY_FUNCTION and not set(ways).issubset(WITH_IMPORT):
        return "rejected"
    if scenario.without_import == NOT_CONVERTED and "function" in ways and not set(ways) <= set(WITH_IMPORT):
        return "two tasks"
    return "one task" if scenario.is_equal or ways.count("function") != 1 else "two tasks"


def outcome(enqueue, ways, option):
    queue = "-".join(ways).replace(" ", "_")
    try:
        first = enqueue(ways[0], queue)
        second = enqueue(ways[1], queue)
    except InvalidTask:
        return "rejected"
    except DuplicateTask as duplicate:
        second = duplicate.task_id if option == "unique" else None
    return "one task" if first == second else "two tasks"


@pytest.mark.parametrize("is_declared", [True, False], ids=["declared", "passed"])
@pytest.mark.parametrize("option", ["unique", "debounce"])
@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS)
def test_two_calls(scenario, option, is_declared, redis_url, runner, ns):
    declared, passed = ({option: "1h"}, {}) if is_declared else ({}, {option: "1h"})
    call = declare(scenario, declared)
    runner.run(Publication(ns, ["q"], {"k": describe(declarations[-1])}).store())

    def enqueue(way, queue):
        by_name = "k", json.loads(scenario.text)
        if way in WITH_IMPORT:
            return importing.enqueue(*(call if way == "function" else by_name), queue=queue, **passed).id
        with not_imported():
            if way != "command":
                return other.enqueue(*by_name, queue=queue, **passed).id
            flags = {"queue": queue, "redis": redis_url, "namespace": ns.prefix, **passed}
            words = ["k", scenario.text, "--declarations", *(f"--{k}={v}" for k, v in flags.items())]
            return CliRunner().invoke(enqueue_command, words, catch_exceptions=False).stdout.split()[0]

    settings = {"namespace": ns.prefix, "timeout": LONG_S, "declarations": True}
    with Client(redis_url, **settings) as importing, Client(redis_url, **settings) as other:
        found = {ways: outcome(enqueue, ways, option) for ways in product(WAYS, repeat=2)}
    assert found == {ways: expected(scenario, ways) for ways in found}


@pytest.mark.parametrize("option", ["unique", "debounce"])
@pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=SCENARIOS)
def test_a_recording_client_agrees(scenario, option):
    calls = {"function": declare(scenario, {option: "1h"}), "name": ("k", json.loads(scenario.text))}
    client = RecordingClient(declarations=True)
    for ways in product(WITH_IMPORT, repeat=2):
        found = outcome(lambda way, queue: client.enqueue(*calls[way], queue=queue).id, ways, option)
        assert found == expected(scenario, ways), ways
