"""Clean-ups and missing ``await`` are still recognized in this Python's bytecode, source and contextlib."""

import asyncio
import sys
from contextlib import asynccontextmanager, contextmanager, suppress

import anyio
import pytest

import chronosd
from chronosd import Interrupted, RetryIn
from chronosd.handlers.durable.branches import errors_in
from chronosd.handlers.durable.clean_up import has_clean_up, is_in_finally, names_cancellation
from chronosd.handlers.durable.ledger import _poll_in
from chronosd.handlers.durable.unawaited import discards_result
from tests.support.rigs.attempts import Attempts


def by_attribute():
    try:
        print()
    except asyncio.CancelledError:
        print()


def by_global_name():
    try:
        print()
    except KeyError, Interrupted:
        print()


def in_a_group():
    try:
        print()
    except* chronosd.Interrupted:
        print()


def by_anyio():
    try:
        print()
    except anyio.get_cancelled_exc_class():
        print()


def only_in_a_string():
    try:
        print("CancelledError")
    except KeyError:
        print()


@pytest.mark.parametrize("function", [by_attribute, by_global_name, in_a_group, by_anyio])
def test_a_function_that_catches_the_cancellation_has_a_clean_up(function):
    assert names_cancellation([function])


def test_other_functions_and_those_of_asyncio_have_none():
    assert not names_cancellation([only_in_a_string, asyncio.Lock.acquire, asyncio.Timeout.__aexit__])


def test_only_the_lines_of_a_finally_block_are_in_it():
    async def main():
        try:
            found["try"] = is_in_finally()
        except* KeyError:
            pass
        finally:
            found["after except*"] = is_in_finally()
        try:
            raise KeyError
        except KeyError:
            found["except"] = is_in_finally()
        finally:
            found["first line"] = is_in_finally()
            found["in a call"] = (lambda: is_in_finally())()
        found["after"] = is_in_finally()

    found = {}
    asyncio.run(main())
    assert [place for place, is_in in found.items() if is_in] == ["after except*", "first line", "in a call"]


@contextmanager
def undoing():
    try:
        yield
    except Interrupted:
        raise


@asynccontextmanager
async def undoing_async():
    try:
        yield
    except asyncio.CancelledError:
        raise


class Undoing:
    async def __aenter__(self):
        pass

    async def __aexit__(self, kind, error, trace):
        self.is_cancelled = kind is asyncio.CancelledError


async def in_a_generator(task):
    with undoing():
        await task.sleep("pause", 3600)


async def in_an_async_generator(task):
    async with undoing_async():
        await task.sleep("pause", 3600)


async def in_a_class(task):
    async with Undoing():
        await task.sleep("pause", 3600)


async def in_other_blocks(task):
    with suppress(KeyError):
        async with asyncio.Lock():
            await task.sleep("pause", 3600)


@pytest.mark.parametrize(
    ("handler", "expected"),
    [(in_a_generator, True), (in_an_async_generator, True), (in_a_class, True), (in_other_blocks, False)],
)
def test_a_sleep_notes_the_clean_up_of_a_context_manager_around_it(handler, expected):
    attempts = Attempts(handler)
    attempts.one()
    assert has_clean_up(attempts.fields) is expected


def test_the_exception_that_a_suspended_branch_is_handling_is_found_without_a_variable():
    async def handler():
        try:
            raise KeyError("handled")
        except KeyError:
            await asyncio.Future()

    async def main():
        branch = asyncio.create_task(handler())
        await asyncio.sleep(0)
        return {repr(error) for error in errors_in(branch)}

    assert asyncio.run(main()) == {"KeyError('handled')"}


def test_only_a_bare_call_discards_its_result_also_after_python_has_specialized_it():
    found = []

    def call():
        found.append(discards_result(sys._getframe(1)))
        return asyncio.sleep(0) if len(found) % 3 == 0 else None

    async def main():
        for _ in range(100):
            call()
            _kept = call()
            await call()

    asyncio.run(main())
    assert found == [True, False, False] * 100


def test_a_function_that_names_retry_in_may_catch_it():
    def poll():
        raise RetryIn(5, charge=False)

    def expecting():
        try:
            poll()
        except RetryIn as error:
            return error

    def unaware():
        try:
            poll()
        except BaseException as error:
            return error

    assert _poll_in(expecting()) is None
    assert _poll_in(error := unaware()) is error
