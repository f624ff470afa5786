"""Types for numbers, switches, words, durations, sizes and rates in chronos.yaml.

Errors never contain the value, which may be a password; ``report`` adds as much of it as it may show.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    GetCoreSchemaHandler,
    GetJsonSchemaHandler,
    PlainSerializer,
    SecretStr,
    Strict,
    WithJsonSchema,
    WrapValidator,
)
from pydantic_core import CoreSchema, core_schema

from chronosd.config import rates
from chronosd.config.cpus import usable_cpus
from chronosd.config.durations import (
    DURATION_PATTERN,
    SIZE_PATTERN,
    AmountError,
    format_duration,
    format_size,
    is_bare_number,
    parse_duration,
    parse_size,
)
from chronosd.config.nodes import plain_value

BOOLEANS = dict.fromkeys(("true", "yes", "y", "on", "1"), True) | dict.fromkeys(
    ("false", "no", "n", "off", "0"), False
)
_SYNONYMS = {"warn": "warning", "fire-once": "fire_once"}


def as_number(value: Any) -> Any:
    """Converts a numeric string, as from quotes or a variable, to a number. Other values are unchanged."""
    if not isinstance(value, str):
        return value
    number = plain_value(re.sub(r"(?<=\d)_(?=\d)", "", value.strip()))
    return number if type(number) in (int, float) else value


def _as_boolean(value: Any) -> Any:
    return BOOLEANS.get(str(value).strip().lower(), value) if isinstance(value, str | int) else value


def _as_word(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    word = value.strip().lower()
    return _SYNONYMS.get(word, word)


def spellings(word: str) -> list[str]:
    """Returns the usual spellings and synonyms of a word that a setting accepts, for the JSON Schema."""
    words = [word, *(other for other, same in _SYNONYMS.items() if same == word)]
    return list(
        dict.fromkeys(form for synonym in words for form in (synonym, synonym.capitalize(), synonym.upper()))
    )


Whole = Annotated[int, Strict(), BeforeValidator(as_number)]
Number = Annotated[float, Strict(), Field(allow_inf_nan=False), BeforeValidator(as_number)]
Share = Annotated[float, Strict(), Field(ge=0, le=1, allow_inf_nan=False), BeforeValidator(as_number)]
Flag = Annotated[bool, Strict(), BeforeValidator(_as_boolean)]
Word = BeforeValidator(_as_word)
"""A validator for Literal types that ignores case and surrounding spaces, and accepts synonyms."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Amount:
    """A pydantic annotation for a number that can be written with units: see `Seconds` and `Bytes`."""

    parse: Callable[[Any], float]
    format: Callable[[Any], str]
    pattern: str
    """A regular expression for the strings that ``parse`` accepts, for the JSON Schema."""
    json_type: str
    least: float
    most: float
    whole: bool = False
    """Whether fractions of a second are rejected."""
    false_is_zero: bool = False
    """Whether the setting accepts ``false`` for "off", and stores it as 0, even if ``least`` is higher."""

    def read(self, value: Any) -> float:
        """Parses a setting's value into a number, and checks its limits. Raises ValueError."""
        if self.false_is_zero and _as_boolean(value) is False and not is_bare_number(value):
            return 0
        try:
            amount = self.parse(value)
        except AmountError as error:
            raise ValueError(error.expected) from None
        if amount < self.least:
            raise ValueError(f"must be at least {self.format(self.least)}")
        if amount > self.most:
            raise ValueError(f"must be at most {self.format(self.most)}")
        if self.whole and amount != int(amount):
            raise ValueError("must be a whole number of seconds")
        return amount

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> CoreSchema:
        return core_schema.no_info_before_validator_function(self.read, handler(source))

    def __get_pydantic_json_schema__(
        self, schema: CoreSchema, handler: GetJsonSchemaHandler
    ) -> dict[str, Any]:
        return {"anyOf": self.json_forms()}

    def json_forms(self) -> list[dict[str, Any]]:
        """Returns the JSON Schema of each form in which the amount can be written."""
        number = {"type": self.json_type, "minimum": self.least, "maximum": self.most}
        off = [{"const": False}] if self.false_is_zero else []
        return [{"type": "string", "pattern": self.pattern}, number, *off]


Seconds = partial(
    Amount,
    parse=parse_duration,
    format=format_duration,
    pattern=DURATION_PATTERN,
    json_type="number",
    least=0.0,
    most=3650 * 86_400.0,  # ten years: a longer duration is a mistake
)
Bytes = partial(
    Amount,
    parse=parse_size,
    format=format_size,
    pattern=SIZE_PATTERN,
    json_type="integer",
    least=0,
    most=1 << 50,
)


def _rate(value: Any) -> str:
    """Validates a rate limit, and returns it in its short form, such as ``100/m``."""
    if not isinstance(value, str):
        raise ValueError(rates.EXPECTED)
    rate = rates.Rate.parse(value)
    if rate.starts >= 10**9 or rate.per_second * 3650 * 86_400 < 1:
        raise ValueError(f"{rates.EXPECTED}, with fewer than a billion starts and at least one in ten years")
    return str(rate)


def _stored_rate(text: str) -> str:
    if not rates.Rate.parse(text).in_whole_starts().starts:
        raise ValueError("must be at least 1/d for a key or kind; only a whole queue can have a lower rate")
    return text


Rate = Annotated[
    str,
    BeforeValidator(_rate),
    WithJsonSchema({"type": "string", "pattern": r"^[0-9]+(\.[0-9]+)? *(/| per ) *[0-9A-Za-z., ]*[A-Za-z]$"}),
]
StoredRate = Annotated[Rate, AfterValidator(_stored_rate)]
"""The type of a key's or kind's rate limit: at least one start per day (see `rates.Rate.in_whole_starts`)."""


def _workers(value: Any) -> Any:
    return usable_cpus() if _as_word(value) == "auto" else as_number(value)


def _concurrency(value: Any, validate: Callable[[Any], int]) -> int | str:
    if _as_word(value) == "auto":
        return "auto"
    if isinstance(as_number(value), str):
        raise ValueError("must be auto or a whole number")
    return validate(value)


_MAX_TASKS = 10_000
if TYPE_CHECKING:
    Concurrency = int | Literal["auto"]
else:  # a union would report each mistake twice
    Concurrency = Annotated[
        Whole,
        Field(ge=1, le=_MAX_TASKS),
        WrapValidator(_concurrency),
        PlainSerializer(lambda value: value),
        WithJsonSchema(
            {"anyOf": [{"const": "auto"}, {"type": "integer", "minimum": 1, "maximum": _MAX_TASKS}]}
        ),
    ]

MAX_WORKERS = 1024
Workers = Annotated[
    int,
    Strict(),
    Field(ge=1, le=MAX_WORKERS),
    BeforeValidator(_workers),
    WithJsonSchema({"anyOf": [{"const": "auto"}, {"type": "integer", "minimum": 1, "maximum": MAX_WORKERS}]}),
]


def _url(value: Any) -> str:
    if not isinstance(value, str) or "://" not in value:
        raise ValueError("must be a URL with a scheme such as slack://")
    return value


def _urls(value: Any) -> Any:
    """Wraps a single URL in a list. ``shorthand`` has already split the strings that contain several."""
    return [_url(value)] if isinstance(value, str) else value


SecretUrls = Annotated[
    tuple[Annotated[SecretStr, BeforeValidator(_url)], ...],
    BeforeValidator(_urls),
    WithJsonSchema({"type": "array", "items": {"type": "string"}, "minItems": 1}),
]

_WAIT = Seconds(least=1, false_is_zero=True)
_WAIT_IN_JSON = _WAIT.json_forms()


def _waits(value: Any, validate: Callable[[Any], dict[str, float]]) -> float | dict[str, float]:
    return validate(value) if isinstance(value, dict) else _WAIT.read(value)


if TYPE_CHECKING:
    Waits = float | dict[str, float]
else:  # a union would report each mistake twice
    Waits = Annotated[
        dict[str, Annotated[float, _WAIT]],
        WrapValidator(_waits),
        PlainSerializer(lambda value: value),
        WithJsonSchema(
            {"anyOf": [*_WAIT_IN_JSON, {"type": "object", "additionalProperties": {"anyOf": _WAIT_IN_JSON}}]}
        ),
    ]
