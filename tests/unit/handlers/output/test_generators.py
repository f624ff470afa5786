"""A handler that looks like a generator gives its output in the declared form, or a clear error."""

from collections.abc import AsyncIterator, Iterator
from typing import Annotated

import pytest
from pydantic import BeforeValidator, PlainSerializer

from chronosd import handler
from chronosd.errors import HandlerError
from chronosd.handlers.handler import make_handler
from chronosd.testing import Rejected, Succeeded, run
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture

Secret = Annotated[
    str,
    PlainSerializer(lambda text: {"hex": text.encode().hex()}),
    BeforeValidator(lambda value: bytes.fromhex(value["hex"]).decode() if type(value) is dict else value),
]
NAMES = {"Annotated": Annotated, "AsyncIterator": AsyncIterator, "Secret": Secret}


def words():
    yield "word"


async def async_words():
    yield "word"


class Chunks:
    """A library's response."""

    def __aiter__(self):
        return async_words()


def returns_a_generator(task):
    return words()


async def async_returns_a_generator(task):
    return words()


async def returns_an_async_generator(task):
    return async_words()


def ends_with_a_generator(task):
    yield "first"
    return words()


def promises_an_expression(task) -> Iterator[Secret]:
    return (word for word in words())


def promises_a_map(task) -> Iterator[str]:
    return map(str.upper, words())


async def promises_chunks(task) -> AsyncIterator[str]:
    return Chunks()


@pytest.mark.parametrize(
    "func",
    [
        returns_a_generator,
        async_returns_a_generator,
        returns_an_async_generator,
        ends_with_a_generator,
        promises_an_expression,
        promises_a_map,
        promises_chunks,
    ],
)
def test_a_returned_generator_is_rejected_with_the_remedy(func):
    outcome = run(func)
    assert isinstance(outcome, Rejected)
    assert "yield its items in the handler itself" in outcome.error


def test_a_generator_expression_without_an_annotation_is_a_result():
    assert run(lambda task: (word for word in words())) == Succeeded(b'["word"]')


@pytest.fixture(params=["", "from __future__ import annotations\n"], ids=["lazy", "strings"])
def generator(request):
    def define(annotation, without=""):
        """Returns a generator function from a module that imports one name only under TYPE_CHECKING."""
        names = {name: value for name, value in NAMES.items() if name != without} | {"__name__": "shop"}
        aliases = "type Secrets = AsyncIterator[Secret]\ntype Iban = Secret\ntype Tree = list[Tree]\n"
        exec(f"{request.param}{aliases}async def tell(x=0) -> {annotation}: yield 'DE02'", names)
        return names["tell"]

    return define


@pytest.mark.parametrize(
    "annotation", ["AsyncIterator[Secret]", "AsyncIterator['Secret']", "Secrets", "AsyncIterator[list[Iban]]"]
)
def test_a_generator_whose_type_of_pieces_is_unknown_is_no_handler(generator, annotation):
    with pytest.raises(HandlerError, match=r"'Secret' is not defined.*import it at run time"):
        make_handler("tell", generator(annotation, without="Secret"))


@pytest.mark.parametrize(
    ("annotation", "without"),
    [
        ("AsyncIterator[Secret]", "AsyncIterator"),
        ("Secrets", ""),
        ("AsyncIterator[Secret | Tree]", ""),
        ("AsyncIterator[Secret] | None", ""),
        ("Annotated[AsyncIterator[Secret], 'the answer']", ""),
    ],
)
def test_pieces_are_stored_through_their_serializer(generator, annotation, without, chronosd_inline):
    task = handler("generators:tell")(generator(annotation, without)).enqueue()
    assert chronosd_inline.enqueued[0].output == [{"hex": b"DE02".hex()}]
    assert [*task.stream()] == ["DE02"]
