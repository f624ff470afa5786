"""Over generated types and values: a value arrives equal, or an error or a warning names its path."""

import dataclasses
import enum
import math
import re
from collections import Counter
from collections.abc import Callable
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Annotated, Any, NamedTuple
from uuid import UUID

import pydantic
import pytest
from pydantic import AfterValidator, AliasPath, BaseModel, ConfigDict, Field, SecretStr
from typing_extensions import TypedDict

from chronosd import Chain, InvalidTask, Kind, SkipRetry, Task, TaskFailed
from chronosd.handlers.durable.steps import Steps, fields_of
from chronosd.testing import RecordingClient, make_task
from chronosd.values import round_trip as values


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


class Generated(NamedTuple):
    hint: Any
    draw: Callable[[Random], Any]
    is_lossy: bool = False
    """Its values may be refused or changed. All others must arrive."""


def one_of(hint, *values, is_lossy=False):
    return Generated(hint, lambda random: random.choice(values), is_lossy)


def instant(random):
    microseconds = random.randrange(10 ** random.randrange(7))
    return datetime(2027, 1, 1) + timedelta(seconds=random.randrange(10**8), microseconds=microseconds)


TEXT = one_of(str, "", "z", "a", "null", "<é&\u2028😀\0", "2027-03-01", "7", "**********")
KEYS = [
    TEXT,
    one_of(int, 0, 10, 9, -1, 2**53 + 1, 2**63 - 1),
    Generated(date, lambda random: instant(random).date()),
    Generated(UUID, lambda random: UUID(int=random.getrandbits(128))),
    one_of(Colour, *Colour),
]
SCALARS = [
    *KEYS,
    one_of(bool, True, False),
    one_of(float, 0.1, -0.0, 1e-320, 1.7e308, 3.0),
    one_of(Decimal, Decimal("1.10"), Decimal("-1E+30")),
    one_of(bytes, b"", b"text"),
    one_of(Path, Path("/a b"), Path("c")),
    Generated(datetime, lambda random: instant(random).replace(tzinfo=random.choice([None, UTC]))),
    one_of(time, time(9), time(23, 59, 59, 999999)),
    Generated(timedelta, lambda random: instant(random) - instant(random)),
]
LOSSY = [
    one_of(SecretStr, SecretStr("hunter2"), is_lossy=True),
    one_of(float, math.nan, math.inf, is_lossy=True),
    one_of(int, 2**64, is_lossy=True),
    one_of(bytes, b"\xff", is_lossy=True),
    one_of(str | date, date(2027, 3, 1), "2027-03-01", is_lossy=True),
    one_of(list[int] | tuple[int, ...], [1], (1,), is_lossy=True),
    one_of(float | Decimal | str, Decimal("0.1"), "0.1", is_lossy=True),
]
LOSSY_IN_MODELS = [
    one_of(Annotated[int, AfterValidator(lambda n: n * 100)], 0, 3, is_lossy=True),
]


def generate(random, depth):
    if depth == 0:
        return random.choice(LOSSY if random.random() < 0.15 else SCALARS)
    return random.choice([generate_collection, generate_class])(random, depth)


def generate_collection(random, depth):
    key, (hint, draw, is_lossy) = random.choice(KEYS), generate(random, random.randrange(depth))
    choices = [
        (list[hint], lambda r: [draw(r) for _ in range(r.randrange(3))]),
        (tuple[key.hint, hint], lambda r: (key.draw(r), draw(r))),
        (dict[key.hint, hint], lambda r: {key.draw(r): draw(r) for _ in range(3)}),
        (set[key.hint], lambda r: {key.draw(r) for _ in range(3)}),
        (hint | None, lambda r: r.choice([None, draw(r)])),
    ]
    return Generated(*random.choice(choices), is_lossy)


def generate_class(random, depth):
    fields = {name: generate(random, random.randrange(depth)) for name in ("z_z", "a_a")}
    hints = {name: one.hint for name, one in fields.items()}
    sort = random.randrange(5)
    if sort > 1:
        return generate_model(random, fields)
    cls = dataclasses.make_dataclass("Data", hints.items()) if sort else TypedDict("Typed", hints)
    is_lossy = any(one.is_lossy for one in fields.values())
    return Generated(cls, lambda r: cls(**{name: one.draw(r) for name, one in fields.items()}), is_lossy)


def generate_model(random, fields):
    if random.random() < 0.15:
        fields["a_a"] = random.choice(LOSSY_IN_MODELS)
    body = {
        "__module__": __name__,
        "__annotations__": {name: one.hint for name, one in fields.items()},
        "model_config": ConfigDict(
            extra=random.choice(["ignore", "forbid", "allow"]), populate_by_name=random.random() < 0.3
        ),
    }
    for name in fields:
        aliases = [{key: name.upper()} for key in ("alias", "serialization_alias", "validation_alias")]
        options = random.choice([{}, *aliases, {"validation_alias": AliasPath("outer", name)}])
        if body["model_config"]["extra"] != "ignore":
            options = random.choice([{}, *aliases])
        body[name] = Field(random.choice([..., None]), **options)
    is_excluded = random.random() < 0.1 and random.may_exclude
    if is_excluded:
        body["z_z"] = Field(None, exclude=True)
    if random.random() < 0.4:
        body["total"] = pydantic.computed_field(property(lambda self: 1), return_type=int)
    cls = type("Model", (BaseModel,), body)
    return Generated(
        cls,
        lambda r: cls.model_construct(**{name: one.draw(r) for name, one in fields.items()}),
        is_excluded or any(one.is_lossy for one in fields.values()),
    )


def returning(hint, value):
    def function(task=None):
        return value

    function.__annotations__ = {"return": hint}
    return function


def as_arguments(hint, value, kind="k"):
    arrived = []

    def handler(task):
        arrived.append(task.args)

    handler.__annotations__ = {"task": Task[hint]}
    RecordingClient(inline=True, handlers={"k": handler}).enqueue(kind, value)
    return arrived[0]


def as_arguments_of_a_kind(hint, value):
    return as_arguments(hint, value, Kind("k", hint))


def as_step(hint, value):
    return make_task(None).step("a", returning(hint, value))


def as_result(hint, value):
    client = RecordingClient(inline=True, handlers={"k": returning(hint, value)})
    return client.result(client.enqueue("k", retention="1h"), type=hint)


def as_previous_result(hint, value):
    arrived = []
    handlers = {"a": returning(hint, value), "b": lambda task: arrived.append(task.prev_result(hint))}
    client = RecordingClient(inline=True, handlers=handlers)
    client.result(client.enqueue_chain(Chain().then("a", {}, retention="1h").then("b", {})).first)
    return arrived[0]


def as_cursor(hint, value):
    return Steps(fields_of({}, value)).cursor


def key_orders(value):
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        value = [value.z_z, value.a_a]
    if isinstance(value, dict):
        return [(key, key_orders(item)) for key, item in value.items()]
    return [key_orders(item) for item in value] if isinstance(value, list | tuple) else None


def send(route, hint, value, caplog):
    """Checks the rule, and returns the refusal, or the warning if the value has changed."""
    caplog.clear()
    values._warned.clear()
    try:
        arrived = route(hint, value)
    except (InvalidTask, SkipRetry, TaskFailed) as error:
        return str(error)
    if arrived != value:
        assert caplog.messages, hint
        return caplog.messages[0]
    assert key_orders(arrived) == key_orders(value), hint
    return None


@pytest.mark.parametrize(
    "route", [as_arguments, as_arguments_of_a_kind, as_step, as_result, as_previous_result, as_cursor]
)
def test_a_value_arrives_equal_or_its_path_is_named(route, caplog):
    counts = Counter()
    for seed in range(200):
        random = Random(f"{route.__name__} {seed}")
        random.may_exclude = route in (as_arguments, as_arguments_of_a_kind, as_cursor)  # results omit them
        generated = generate(random, 1 + seed % 3)
        if route is as_arguments or (generated.is_lossy and route in (as_result, as_previous_result)):
            # where the receiver chooses the type, only the value's class tells the sender what to expect
            generated = generate_model(random, {"z_z": generated, "a_a": TEXT})
        hint, draw, is_lossy = generated
        for value in (draw(random), draw(random)):
            refusal = send(route, hint, value, caplog)
            counts[refusal is None] += 1
            if refusal is not None:
                assert is_lossy or route is as_cursor, (seed, value, refusal)
                assert re.search(r"(^|stored: |equal: |JSON: )(args|result|cursor)([.\[].*)?: \w", refusal), (
                    seed
                )
                assert "hunter2" not in refusal
    assert min(counts[True], counts[False]) > 30
