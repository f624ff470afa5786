"""The text from which the hashes of ``unique`` and ``debounce`` are computed. No release may change it."""

from dataclasses import dataclass
from hashlib import sha256
from typing import Annotated

import orjson
import pytest
from pydantic import PlainSerializer

from chronosd import handler
from chronosd.client.draft import Drafter
from chronosd.values.fingerprint import fingerprint
from chronosd.values.payload import canonical_fields


@pytest.mark.parametrize(
    ("payload", "normal"),
    [
        (rb'{"b":[1.0,2.5,10.05],"a":{"d":3.0,"c":"<"}}', rb'{"a":{"c":"\u003c","d":3},"b":[1,2.5,10.05]}'),
        (rb"7.0", rb"7"),
        (rb'["\"1.0]"]', rb'["\"1.0]"]'),
        (rb"[-0.0,-10.0]", rb"[0,-10]"),
        (rb"[1e16,1E2]", rb"[10000000000000000,100]"),
        (rb'["1.0,",1.0]', rb'["1.0,",1]'),
        (rb'["\"1.0]",1.0]', rb'["\"1.0]",1]'),
        (rb'["\\","1.0}",1.0]', rb'["\\","1.0}",1]'),
        (rb'{"b":123456789012345678901234567,"a":1.0}', rb'{"b":123456789012345678901234567,"a":1.0}'),
        (rb"not JSON", rb"not JSON"),
    ],
)
@pytest.mark.parametrize("form", [b"%b", b'["%b",%%b]' % (b"x" * 2000)], ids=["short", "long"])
def test_keys_are_sorted_and_only_whole_numbers_lose_their_point(payload, normal, form):
    payload, normal = form % payload, form % normal
    assert fingerprint(payload) == sha256(normal).hexdigest()


@dataclass
class Point:
    y: int
    x: int


def test_dicts_within_arguments_are_sorted_but_arguments_and_fields_are_not():
    fields = {"rows": [{"b": {"d": 1, "c": 2}, "a": 1.0}], "points": [Point(1, 2)]}
    assert (
        canonical_fields(fields, orjson.loads(orjson.dumps(fields)))
        == b'{"rows":[{"a":1.0,"b":{"c":2,"d":1}}],"points":[{"y":1,"x":2}]}'
    )


@pytest.mark.parametrize("last", [{"b": 1.0, "a": 2}, orjson.Fragment('{"b": 1.0, "a": 2}')])
def test_long_arguments_have_the_same_fingerprint_as_their_json(last):
    draft = Drafter("test", "1MiB").draft("kind", ["x" * 2000, last], unique=60)
    assert draft.fingerprint == sha256(b'["%b",{"a":2,"b":1}]' % (b"x" * 2000)).hexdigest()


def test_long_arguments_are_hashed_as_their_serializer_writes_them():
    @handler("fingerprint.shout")
    def shout(text: Annotated[str, PlainSerializer(lambda text: text.upper())]) -> None: ...

    draft = Drafter("test", "1MiB").draft(shout.bind("x" * 2000), unique=60)
    assert draft.digest == draft.fingerprint == sha256(b'{"text":"%b"}' % (b"X" * 2000)).hexdigest()
