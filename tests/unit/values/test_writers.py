"""A serializer counts as reversible only if one of the application's validators receives its output."""

from datetime import date
from typing import Annotated

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    HttpUrl,
    PlainSerializer,
    PlainValidator,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)

from chronosd.values.writers import writer_of


def same(value):
    return value


class Formatted(BaseModel):
    day: date
    note: str = ""

    @field_serializer("day")
    def write(self, day):
        return day.isoformat()


class Checked(Formatted):
    note: Annotated[str, AfterValidator(same)] = ""

    @model_validator(mode="after")
    def check(self):
        return self


class ByField(Formatted):
    @field_validator("day", mode="before")
    @classmethod
    def read(cls, day):
        return day


class ByModel(Formatted):
    @model_validator(mode="before")
    @classmethod
    def read(cls, data):
        return data


class Wrapped(Formatted):
    @model_validator(mode="wrap")
    @classmethod
    def read(cls, data, inner):
        return inner(data)


class Whole(BaseModel):
    iban: Annotated[str, BeforeValidator(same)]

    @model_serializer
    def write(self):
        return {"iban": self.iban}


class Envelope(BaseModel):
    first: Wrapped
    second: Wrapped


@pytest.mark.parametrize(
    "hint",
    [
        Formatted,
        list[Checked],
        Annotated[float, PlainSerializer(round)],
        Annotated[HttpUrl, PlainSerializer(str)],
    ],
)
def test_a_serializer_without_a_validator_only_formats(hint):
    assert not writer_of(hint).is_reversible


@pytest.mark.parametrize(
    "hint",
    [
        Annotated[str, PlainSerializer(same), BeforeValidator(same)],
        Annotated[str, AfterValidator(same), PlainSerializer(same)] | None,
        Annotated[str, PlainValidator(same), PlainSerializer(same)],
        list[ByField],
        ByModel,
        Wrapped,
        Whole,
        Envelope,
    ],
)
def test_a_serializer_with_a_validator_may_encrypt(hint):
    assert writer_of(hint).is_reversible
