"""A call by name stores the caller's JSON, so that the arguments are converted only once, by the worker."""

import json
from dataclasses import dataclass
from datetime import date
from itertools import count, permutations
from typing import Annotated
from uuid import UUID, uuid4

import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field, PlainSerializer, SecretStr

from chronosd import Client, DuplicateTask, InvalidTask, Worker, handler
from chronosd.broker.admin.kinds import published_kinds
from chronosd.broker.message import decode
from chronosd.client.draft import Drafter
from chronosd.handlers.kind import declarations
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.usefixtures("own_application")

NONCES = count()
Encrypted = Annotated[
    str,
    PlainSerializer(lambda text: {"nonce": next(NONCES), "cipher": text[::-1]}),
    BeforeValidator(lambda value: value["cipher"][::-1] if isinstance(value, dict) else value),
]
Deterministic = Annotated[
    str,
    PlainSerializer(lambda text: {"cipher": text[::-1]}),
    BeforeValidator(lambda value: value["cipher"][::-1] if isinstance(value, dict) else value),
]
Cents = Annotated[int, AfterValidator(lambda euros: euros * 100)]
Day = Annotated[date, PlainSerializer(date.isoformat)]


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    api_key: str = "from the environment"


class Event(BaseModel):
    order: int
    id: UUID = Field(default_factory=uuid4)


class Dated(Patch):
    day: Day
    id: UUID = Field(default_factory=uuid4)


class Fee(BaseModel):
    day: Day
    amount: Cents


@dataclass
class Visit:
    day: Day
    api_key: str = "from the environment"


class Account(Patch):
    iban: Encrypted


class Transfer(Account):
    amount: Cents


class Payout(BaseModel):
    iban: Deterministic
    amount: Cents


@pytest.fixture
def client_url(redis_url):
    return redis_url


def declare(hint, name="k", **options):
    def function(x): ...

    function.__annotations__ = {"x": hint}
    return handler(name, **options)(function)


def stored(value):
    return json.loads(
        decode(Drafter("n", "1MiB", declarations=True).draft("k", {"x": value}).new.msg).payload
    )["x"]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Cents, 5),
        (Patch, {"name": "Ann"}),
        (Event, {"order": 1}),
        (SecretStr, "hunter2"),
        (Annotated[list[str], BeforeValidator(lambda text: text.split(","))], "a,b"),
        (list[Dated], [{"day": "2026-02-03", "email": None}]),
        (dict[str, Visit], {"a": {"day": "2026-02-03"}}),
        (Fee, {"day": "2026-02-03", "amount": 5}),
        (Annotated[Cents, PlainSerializer(lambda number: number)], 5),
    ],
)
def test_the_json_of_the_caller_is_stored(hint, value):
    declare(hint)
    assert stored(value) == value


@pytest.mark.parametrize("value", [{"iban": "DE12"}, {"iban": {"nonce": 0, "cipher": "21ED"}}])
def test_a_field_is_encrypted_once_and_omitted_fields_stay_omitted(value):
    declare(Account)
    account = stored(value)
    assert (list(account), account["iban"]["cipher"]) == (["iban"], "21ED")


@pytest.mark.parametrize("hint", [Transfer, Payout])
def test_a_model_that_can_only_be_stored_wrongly_or_as_plain_text_is_rejected(hint):
    declare(hint)
    with pytest.raises(InvalidTask, match="amount"):
        stored({"iban": "DE12", "amount": 5})


@pytest.mark.parametrize("option", ["unique", "debounce"])
@pytest.mark.parametrize(
    ("hint", "value"), [(Event, {"order": 1}), (Cents, 5), (SecretStr, "a"), (float, "1")]
)
def test_equal_json_is_equal_with_and_without_the_declaration(hint, value, option, client, redis_url, ns):
    declare(hint)

    def enqueue(by, queue):
        try:
            return by.enqueue("k", {"x": value}, queue=queue, **{option: "1h"}).id
        except DuplicateTask as error:
            return error.task_id

    with Client(redis_url, namespace=ns.prefix, timeout=LONG_S, declarations=False) as plain:
        for number, pair in enumerate([(client, client), *permutations((client, plain))]):
            assert len({enqueue(by, f"q{number}") for by in pair}) == 1, number


def test_a_converted_value_is_no_duplicate_of_another_call(client):
    declare(Cents, unique="1h")
    assert client.enqueue("k", {"x": 5}).id != client.enqueue("k", {"x": 500}).id


def test_a_program_without_the_handler_cannot_store_plain_text(client, redis_url, runner, redis, ns):
    functions = [declare(Account), declare(Fee, "formats"), declare(Deterministic, "same")]
    with Worker(functions, redis=redis_url, namespace=ns.prefix):
        wait_until(lambda: runner.run(published_kinds(ns)))
    declarations.clear()
    with pytest.raises(InvalidTask, match=r"k: x: the handler's type may encrypt it.* import the handler"):
        client.enqueue("k", {"x": {"iban": "DE12"}})
    task = client.enqueue("k", {"x": Account(iban="DE12")})
    assert b"DE12" not in redis.hget(ns.queue("default").task(task.id), "msg")
    client.enqueue("formats", {"x": {"day": "2026-02-03", "amount": 5}})
    with pytest.raises(InvalidTask, match="may encrypt it"):
        client.enqueue("same", {"x": "DE12"})
