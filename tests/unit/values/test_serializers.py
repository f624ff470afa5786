"""The serializers of a declared type run, and are found by name."""

from collections import OrderedDict, deque
from collections.abc import Sequence
from dataclasses import dataclass
from decimal import Decimal
from http import HTTPStatus
from ipaddress import IPv4Address
from pathlib import Path
from re import Pattern
from threading import Thread
from typing import Annotated, Generic, NewType, TypeAliasType, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, PlainSerializer, TypeAdapter, WrapSerializer
from typing_extensions import TypedDict

from chronosd.values.round_trip import encode_unchecked
from chronosd.values.writers import writer_of

MASK = PlainSerializer(lambda value: "masked")
Masked = Annotated[str, MASK]
T = TypeVar("T")


@dataclass
class Card(Generic[T]):
    number: Masked


@dataclass
class Wallet:
    cards: list[Card]
    inner: "Wallet | None" = None


@dataclass
class WithMethod:
    number: str

    @pydantic.field_serializer("number")
    def mask(self, value):
        return "masked"


@dataclass
class WithValidator:
    number: str

    @pydantic.field_validator("number")
    @classmethod
    def keep(cls, value):
        return value


@pydantic.dataclasses.dataclass
class PydanticCard:
    number: Masked


class Model(BaseModel):
    card: Card


class Typed(TypedDict):
    number: Masked


@pytest.mark.parametrize(
    ("hint", "value", "places"),
    [
        (Masked, "4111", [""]),
        (Annotated[str, WrapSerializer(lambda value, inner: "masked")], "4111", [""]),
        (dict[str, list[Masked]] | None, {"a": ["4111"]}, [""]),
        (TypeAliasType("Alias", Masked), "4111", [""]),
        (NewType("Number", Masked), "4111", [""]),
        (NewType("Own", Card), Card("4111"), ["Card.number"]),
        (Card[int], Card("4111"), ["Card.number"]),
        (Wallet, Wallet([Card("4111")]), ["Card.number"]),
        (Typed, {"number": "4111"}, ["Typed.number"]),
        (WithMethod, WithMethod("4111"), ["WithMethod.number"]),
        (Annotated[Model, MASK], Model(card=Card("4111")), ["", "Card.number"]),
        (list[Model], [Model(card=Card("4111"))], ["Card.number"]),
        (PydanticCard, PydanticCard("4111"), ["PydanticCard.number"]),
        (WithValidator, WithValidator("4111"), []),
        (Path, Path("cards"), []),
    ],
)
def test_a_value_is_written_as_pydantic_writes_its_type(hint, value, places):
    assert encode_unchecked(value, hint) == TypeAdapter(hint).dump_json(value)
    assert places_in(hint) == places


def places_in(hint):
    return writer.places if (writer := writer_of(hint)) else []


class Tree(BaseModel):
    note: str = ""
    numbers: list[Masked] = []
    children: "list[Tree]" = []


class ModelWithMethod(BaseModel):
    note: str = ""
    number: str

    @pydantic.field_serializer("number")
    def mask(self, value):
        return "masked"


class Unmasked(BaseModel):
    number: str
    path: Path = Path("cards")


@pytest.mark.parametrize(
    ("hint", "value", "fields"),
    [
        (PydanticCard, PydanticCard("4111"), ["PydanticCard.number"]),
        (list[Model] | None, [Model(card=Card("4111"))], ["Card.number"]),
        (tuple[Card, Model], (Card("4111"), Model(card=Card("4111"))), ["Card.number"]),
        (Tree, Tree(numbers=["4111"]), ["Tree.numbers"]),
        (ModelWithMethod, ModelWithMethod(number="4111"), ["ModelWithMethod.number"]),
        (Unmasked, Unmasked(number="4111"), []),
        (Card, Card("4111"), ["Card.number"]),
    ],
)
def test_a_model_or_dataclass_needs_no_declared_type(hint, value, fields):
    assert (b"4111" in encode_unchecked(value)) != bool(fields)
    assert places_in(hint) == fields


class Early(BaseModel):
    card: "Annotated[Late, MASK]"


@pydantic.dataclasses.dataclass
class EarlyDataclass:
    card: "Annotated[Late, MASK]"


class Late(BaseModel):
    number: str


@pytest.mark.parametrize("owner", [Early, EarlyDataclass])
def test_a_field_is_named_if_its_type_is_defined_later(owner):
    assert places_in(owner) == [f"{owner.__name__}.card"]


def test_a_part_of_an_unknown_class_hides_no_serializer():
    assert encode_unchecked(("4111", None), tuple[Masked, Thread | None]) == b'["masked",null]'


@pytest.mark.parametrize(
    "hint",
    [
        Path,
        Decimal,
        Sequence[int],
        deque[int],
        OrderedDict[str, int],
        Pattern,
        IPv4Address,
        HTTPStatus,
        Thread,
    ],
)
def test_the_serializers_of_pydantic_itself_do_not_count(hint):
    assert places_in(hint) == places_in(tuple[hint, pydantic.SecretStr, pydantic.AnyUrl]) == []
