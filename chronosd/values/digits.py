"""Gives each `Decimal` in entered JSON the digits of its number, which pydantic reads as a float first.

A number in quotes keeps its digits, but a strict field rejects it, and an untyped one keeps the string. Only
the reader can tell which numbers become decimals, so it reads variants of the text: a bounded number of them.
"""

import json
import math
import re
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from decimal import Decimal
from itertools import zip_longest
from typing import Any, Final, NamedTuple

from chronosd.errors import InvalidPayload, InvalidTask
from chronosd.values.payload_checks import walk

LITERAL: Final = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"|-?\d[\d.eE+-]*')
"""A string or a number in valid JSON."""

_MAX_GROUPS: Final = 50
_SPARE_CHARACTERS: Final = 100_000
"""`_MAX_GROUPS` groups of numbers are tried, and as many more as texts fit into `_SPARE_CHARACTERS`."""


class _Number(NamedTuple):
    path: str
    start: int
    """Its offset in the entered text."""
    text: str


class _Variants:
    """Reads the entered text with some of its numbers replaced."""

    def __init__(self, text: str, read: Callable[[bytes], Any], value: Any) -> None:
        self._text, self._read, self._types = text, read, _types_in(value)
        self._quoted: dict[int, str] = {}
        self.value = value
        """The value of the text with the quotes that were kept so far."""
        self._decimals = _decimals_in(value)

    def may_lack(self, number: _Number) -> bool:
        """Whether the value has a decimal that is this number as a float, but has other digits."""
        own = _digits(number.text)
        return any(digits != own for digits in self._decimals.get(float(number.text), ()))

    def quote(self, numbers: list[_Number]) -> bool:
        """Puts numbers in quotes, unless that changes a type or is rejected. Returns whether it has."""
        quoted = self._quoted | {number.start: f'"{number.text}"' for number in numbers}
        if values := self._read_with(quoted):
            self._quoted, self.value, self._decimals = quoted, values[0], _decimals_in(values[0])
        return bool(values)

    def trace(self, numbers: list[_Number]) -> list[_Number]:
        """Returns the numbers that become decimals, or all if the reader rejects slightly different ones."""
        tracers = [_nudged(float(number.text), steps) for steps, number in enumerate(numbers, 1)]
        pairs = list(zip(numbers, tracers, strict=True))
        if not (values := self._read_with(self._quoted | {number.start: repr(new) for number, new in pairs})):
            return numbers
        decimals = _decimals_in(values[0])
        return [number for number, tracer in pairs if tracer in decimals]

    def _read_with(self, replacements: Mapping[int, str]) -> list[Any]:
        """Returns the variant's value in a list, which is empty if it is rejected or has other types."""
        variant = LITERAL.sub(lambda found: replacements.get(found.start(), found[0]), self._text)
        try:
            value = self._read(variant.encode())
        except InvalidPayload:
            return []
        return [value] if _types_in(value) == self._types else []


def with_digits(text: str, literals: set[str], read: Callable[[bytes], Any], value: Any) -> Any:
    """Returns ``value``, which ``read`` has made of ``text``, with the exact decimals of these ``literals``.

    Raises InvalidTask if the numbers that become decimals cannot be found in reasonable time.
    """
    variants, tries = _Variants(text, read, value), _MAX_GROUPS + _SPARE_CHARACTERS // len(text)
    groups = deque([[number for number in _numbers_in(text) if number.text in literals]])
    while groups:
        if not (group := list(filter(variants.may_lack, groups.popleft()))):
            continue
        if (tries := tries - 1) < 0:
            raise InvalidTask(
                f"{group[0].path[:200]}: the number may lose digits; put each Decimal in quotes"
            )
        if variants.quote(group) or len(group) == 1:
            continue
        traced = variants.trace(group)
        groups += _halves(group) if traced == group else [traced]
    return variants.value


def _halves(numbers: list[_Number]) -> list[list[_Number]]:
    """Splits numbers by the part of their paths that varies least, which separates columns before rows."""
    parts = zip_longest(*(re.split(r"[.\[]", number.path) for number in numbers), fillvalue="")
    varying = [keys for keys in parts if len(set(keys)) > 1]
    keys = min(varying, key=lambda keys: len(set(keys)), default=range(len(numbers)))
    distinct = list(dict.fromkeys(keys))
    first = set(distinct[: len(distinct) // 2])
    pairs = list(zip(numbers, keys, strict=True))
    return [[number for number, key in pairs if (key in first) is is_first] for is_first in (True, False)]


def _nudged(number: float, steps: int) -> float:
    """Returns a float that is ``steps`` units of the last place away, where bounds most often allow it."""
    return number - math.copysign(steps * math.ulp(number), number or -1)


def _numbers_in(text: str) -> Iterator[_Number]:
    parts = walk(json.loads(text, parse_int=str.encode, parse_float=str.encode), "args")
    paths = (path for path, part in parts if type(part) is bytes)
    literals = (found for found in LITERAL.finditer(text) if found[0][0] != '"')
    return (_Number(path, found.start(), found[0]) for path, found in zip(paths, literals, strict=True))


def _types_in(value: Any) -> list[type]:
    return [type(part) for _, part in walk(value, "args")]


def _decimals_in(value: Any) -> dict[float, set[str]]:
    """Returns the digits of the finite decimals in a value, keyed by their floats."""
    found = defaultdict(set)
    for _, part in walk(value, "args"):
        if isinstance(part, Decimal) and part.is_finite():
            found[float(part)].add(str(part))
    return found


def _digits(literal: str) -> str:
    try:
        return str(Decimal(literal))
    except ArithmeticError:  # an exponent that not even a Decimal holds, which the caller rejects
        return literal
