"""A serializer is reported as ignored exactly if pydantic applies it and our encoding does not."""

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Generic, NamedTuple, NewType, TypeVar

import pydantic
import pytest
from pydantic import BaseModel, PlainSerializer, TypeAdapter, WrapSerializer
from typing_extensions import TypeAliasType, TypedDict

from chronosd.values.payload import encode_json
from chronosd.values.serializers import has_serializer, ignored_serializers, serialized_fields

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


class Named(NamedTuple):
    number: Masked


@pytest.mark.parametrize(
    ("hint", "value", "paths"),
    [
        (Masked, "4111", ["x"]),
        (Annotated[str, WrapSerializer(lambda value, inner: "masked")], "4111", ["x"]),
        (dict[str, list[Masked]] | None, {"a": ["4111"]}, ["x"]),
        (TypeAliasType("Alias", Masked), "4111", ["x"]),
        (NewType("Number", Masked), "4111", ["x"]),
        (NewType("Own", Card), Card("4111"), ["x.number"]),
        (Card[int], Card("4111"), ["x.number"]),
        (Wallet, Wallet([Card("4111")]), ["x.cards.number"]),
        (Typed, {"number": "4111"}, ["x.number"]),
        (Named, Named("4111"), ["x.number"]),
        (WithMethod, WithMethod("4111"), ["x"]),
        (Annotated[Model, MASK], Model(card=Card("4111")), ["x"]),
        (list[Model], [Model(card=Card("4111"))], []),
        (PydanticCard, PydanticCard("4111"), []),
        (WithValidator, WithValidator("4111"), []),
        (Path, Path("cards"), []),
    ],
)
def test_a_serializer_is_reported_if_it_does_not_run(hint, value, paths):
    by_pydantic = TypeAdapter(tuple[Masked] if hint is Named else hint)  # 2.10 ignores a NamedTuple's too
    assert (encode_json(value, "x") != by_pydantic.dump_json(value)) == bool(paths)
    assert list(ignored_serializers(hint, "x", set())) == paths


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
        (Card, Card("4111"), []),
        (Masked, "4111", []),
    ],
)
def test_a_field_is_named_if_its_serializer_runs(hint, value, fields):
    assert (b"masked" in encode_json(value, "x")) == bool(fields)
    assert list(serialized_fields([hint], set())) == fields


class Early(BaseModel):
    card: "Annotated[Late, MASK]"


@pydantic.dataclasses.dataclass
class EarlyDataclass:
    card: "Annotated[Late, MASK]"


class Late(BaseModel):
    number: str


@pytest.mark.parametrize("owner", [Early, EarlyDataclass])
def test_a_field_is_named_if_its_type_is_defined_later(owner):
    assert list(serialized_fields([owner], set())) == [f"{owner.__name__}.card"]


def test_the_search_caches_nothing_of_a_model_that_cannot_be_completed_yet():
    class Unresolved(BaseModel):
        card: "Annotated[Missing, MASK]"  # noqa: F821 - defined below

    assert list(serialized_fields([Unresolved], set())) == []
    Unresolved.model_rebuild(_types_namespace={"Missing": Late})
    assert has_serializer(Unresolved, "card")


def test_an_alias_that_cannot_be_evaluated_is_passed_over():
    class Lazy:
        """As `type Ids = Sequence[int]` behaves from Python 3.12, if only a type checker imports the name."""

        @property
        def __value__(self):
            raise NameError("Sequence")

    assert list(ignored_serializers(tuple[Lazy(), Masked], "x", set())) == ["x"]
