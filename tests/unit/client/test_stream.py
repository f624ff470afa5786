"""The form of server-sent events."""

import json
from collections.abc import Iterator
from typing import Annotated

from pydantic import BeforeValidator, PlainSerializer

from chronosd import handler
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture

Reversed = Annotated[str, PlainSerializer(lambda text: text[::-1]), BeforeValidator(lambda text: text[::-1])]


def sent(piece_type, *pieces):
    """Returns the data of each event, as a client gets it that reports every blank line."""

    @handler("stream:pieces")
    def generate() -> Iterator[piece_type]:
        yield from pieces

    data, found = "", []
    for line in "".join(generate.enqueue().stream().sse()).splitlines():
        if line.startswith("data: "):
            data = line.removeprefix("data: ")
        elif not line:
            found.append(json.loads(data))
            data = ""
    return found


def test_neither_the_comment_nor_a_line_break_of_unicode_ends_an_event(chronosd_inline):
    pieces = ["".join(map(chr, range(0x3000))), "\\\u2028", {"\u2029": "\x85"}]
    assert sent(str | dict[str, str], *pieces) == [*pieces, "completed"]


def test_bytes_are_sent_in_their_stored_form(chronosd_inline):
    assert sent(bytes, b"text", b"\xff\xfe") == ["text", {"chronosd:base64": "//4="}, "completed"]


def test_a_piece_is_sent_as_its_serializer_has_written_it(chronosd_inline):
    assert sent(Reversed, "secret") == ["terces", "completed"]
