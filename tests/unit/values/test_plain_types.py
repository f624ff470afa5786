"""Arguments of plain types are accepted and written exactly as with pydantic."""

import typing
from collections import OrderedDict
from decimal import Decimal
from enum import IntEnum
from typing import Annotated, Any, Literal
from unittest import mock

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from pydantic import Field

from chronosd.errors import EnqueueError
from chronosd.handlers import arguments
from chronosd.handlers.parameters import Parameters
from chronosd.values.plain_types import plain_type


class Level(IntEnum):
    LOW = 1


class Text(str):
    pass


EDGES = st.sampled_from([2**53 + 1, -(2**53) - 1, 2**63, 2**64 - 1, 2**64, -(2**63) - 1, 10**400])
SCALARS = {
    int: st.integers(-9, 9) | EDGES,
    float: st.floats() | st.integers(-9, 9) | EDGES,
    str: st.text(max_size=4) | st.sampled_from(["1", "null", "<\u2028", "\ud800", "*" * 10, "x" * 10_001]),
    bool: st.booleans(),
    None: st.none(),
}
LOOKALIKES = st.sampled_from(
    [Level.LOW, Text("a"), Decimal(1), (1,), {1: 2}, {Text("a"): 1}, OrderedDict(a=1)]
)
ANYTHING = st.recursive(
    st.one_of(*SCALARS.values(), LOOKALIKES),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(st.text(max_size=1), inner, max_size=2),
    max_leaves=4,
)


@st.composite
def typed_values(draw, levels=2):
    """A plain type, and a strategy for values most of which are of that type."""
    shape = draw(st.sampled_from(["scalar", "untyped", *["list", "dict"] * bool(levels)]))
    if shape == "scalar":
        hint = draw(st.sampled_from(list(SCALARS)))
        values = SCALARS[hint]
    elif shape == "untyped":
        return draw(st.sampled_from([Any, list, dict])), ANYTHING
    else:
        inner, items = draw(typed_values(levels - 1))
        hint = list[inner] if shape == "list" else dict[str, inner]
        values = (
            st.lists(items, max_size=2)
            if shape == "list"
            else st.dictionaries(SCALARS[str], items, max_size=2)
        )
    others = draw(st.lists(st.sampled_from(list(SCALARS)), max_size=2))
    hint = typing.Union[(hint, *others)]
    return hint, st.one_of(values, *(SCALARS[other] for other in others))


@st.composite
def calls(draw):
    hint, values = draw(typed_values())
    return hint, draw(values if draw(st.integers(0, 3)) else ANYTHING)


def nested(levels):
    value = []
    for _ in range(levels):
        value = [value]
    return value


def outcomes(hint, value):
    """The payload or the error, for the value as an argument, a further keyword and a default."""

    def function(named=value, **rest): ...

    def without_default(named): ...

    function.__annotations__ = without_default.__annotations__ = {"named": hint, "rest": hint}
    found = []
    for func, name in ((without_default, "named"), (function, "other"), (function, "named")):
        codec = arguments.Arguments(Parameters(func), {})
        try:
            found.append(codec.encode({name: value}, 20_000))
        except EnqueueError as error:
            found.append(repr(error))
    return found


@settings(max_examples=400, deadline=None)
@given(calls())
@example((float, 2**53 + 1))
@example((int, True))
@example((list[int], [1, 1.5]))
@example((dict[str, int], {1: 1}))
@example((dict, {"a": (1,)}))
@example((Any, nested(98)))
@example((list, nested(220)))
@example((list, nested(300)))
def test_the_decision_and_the_bytes_are_those_of_pydantic(call):
    hint, value = call
    assert plain_type(hint) is not None
    with mock.patch.object(arguments, "plain_type", return_value=None):
        expected = outcomes(hint, value)
    assert outcomes(hint, value) == expected


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[int, Field(gt=0)],
        list[Annotated[int, Field(gt=0)]],
        Annotated[str, []],
        Literal["a"],
        Level,
        Text,
        dict[int, str],
        dict[str],
        list[int, str],
        list[int] | list[str],
        tuple[int, ...],
    ],
)
def test_other_types_are_left_to_pydantic(hint):
    assert plain_type(hint) is None
