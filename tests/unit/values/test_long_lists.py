"""Long lists of models and dataclasses, which are written in batches, behave as short ones do."""

import json
import tracemalloc
from dataclasses import asdict, dataclass
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field, PlainSerializer, SecretStr

from chronosd import InvalidTask, PayloadTooLarge, handler
from chronosd.values.payload import encode_json
from chronosd.values.round_trip import encode_exactly, encode_value
from chronosd.values.unset_fields import without_marks

LIMIT = 1 << 20


@dataclass
class Record:
    id: int
    tags: list[int]
    other: Any = None


class Model(BaseModel):
    id: int
    tags: list[int]
    other: Any = None
    hidden: Any = Field(None, exclude=True)


class Box(BaseModel):
    rows: list[Model]


@dataclass
class Coded:
    id: Annotated[int, PlainSerializer(str)]


def rows_of(cls):
    return [cls(id=n, tags=[2, 1]) for n in range(200)]


def compact(value) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


PLAIN = [asdict(row) for row in rows_of(Record)]
both = pytest.mark.parametrize("cls", [Model, Record])


@both
def test_every_row_is_written_in_its_order(cls):
    assert without_marks(encode_exactly(list[cls], rows_of(cls), "args", LIMIT)) == compact(PLAIN)
    raw = encode_value({"a": 1, "rows": rows_of(cls)}, "args", LIMIT)
    assert without_marks(raw) == compact({"a": 1, "rows": PLAIN})


@both
def test_a_set_is_sorted_although_the_annotation_allows_none(cls):
    rows = rows_of(cls)
    rows[150].other = [{9, 8, 16}]
    assert json.loads(encode_json(rows, "args"))[150]["other"] == [[16, 8, 9]]


def test_a_set_deep_in_one_large_model_is_sorted():
    box = Box(rows=rows_of(Model))
    box.rows[150].other = {"a": {9, 8, 16}}
    assert json.loads(encode_json(box, "args"))["rows"][150]["other"] == {"a": [16, 8, 9]}


@both
@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (2**70, "exceeds 64 bits"),
        ("\ud800", "surrogate"),
        (SecretStr("x"), "a secret"),
        (..., "cannot be stored"),
    ],
)
def test_a_fault_is_reported_with_the_path_of_its_row(cls, bad, problem):
    rows = rows_of(cls)
    rows[150].other = bad
    with pytest.raises(InvalidTask, match=rf"^args\.rows\[150\]\.other: .*{problem}"):
        encode_value({"rows": rows}, "args", LIMIT)


def test_nan_is_not_written_as_null():
    rows = rows_of(Record)
    rows[150].other = float("nan")
    with pytest.raises(InvalidTask, match=r"^result\[150\]\.other: nan cannot"):
        encode_value(rows, "result", LIMIT)


def test_a_row_that_would_not_arrive_equal_is_rejected_without_a_declared_type():
    rows = rows_of(Model)
    rows[150].hidden = 1
    with pytest.raises(InvalidTask, match=r"^args\[150\]\.hidden: is excluded"):
        encode_value(rows, "args", LIMIT)


def test_an_iterator_is_read_once_although_the_next_row_needs_another_attempt():
    rows = rows_of(Record)
    rows[150].other, rows[151].other = iter([1, 2]), b"\xff"
    assert json.loads(encode_json(rows, "args"))[150]["other"] == [1, 2]


def test_an_excluded_reference_to_the_list_itself_is_not_followed_forever():
    rows = rows_of(Model)
    for row in rows:
        row.hidden = rows
    assert encode_json(rows, "args") == compact(PLAIN)


def test_the_serializers_of_a_plain_dataclass_run_for_every_row():
    assert encode_json([Coded(n) for n in range(200)], "args") == compact(
        [{"id": str(n)} for n in range(200)]
    )


@both
def test_no_row_counts_twice_towards_the_limit_if_a_key_needs_a_second_attempt(cls):
    value, expected = {"rows": rows_of(cls), 1: []}, compact({"rows": PLAIN, 1: []})
    with pytest.raises(PayloadTooLarge, match=f"are {len(expected)} bytes"):
        encode_value(value, "args", len(expected) - 1)


def test_a_small_bound_call_keeps_little_memory():
    @handler("long_lists.small")
    def small(number: int) -> None: ...

    small.bind(0)
    tracemalloc.start()
    try:
        calls = [small.bind(n) for n in range(500)]
        assert tracemalloc.get_traced_memory()[0] < 1000 * len(calls)
    finally:
        tracemalloc.stop()
