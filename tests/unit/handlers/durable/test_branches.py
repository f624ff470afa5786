"""The frames of an attempt's branches."""

import asyncio
import types

import pytest

from chronosd.handlers.durable.branches import frames_of, gather_of, position


def names(branch=None):
    return tuple(frame.f_code.co_name for frame in frames_of(branch or asyncio.current_task()))


async def coroutine():
    return names()


async def async_generator():
    yield names()


@pytest.mark.parametrize(
    ("name", "start"), [("coroutine", coroutine), ("async_generator", lambda: anext(async_generator()))]
)
def test_a_branch_that_reads_its_own_frames_gets_the_outermost(name, start):
    async def main():
        return await asyncio.create_task(start())

    assert asyncio.run(main()) == (name,)


def test_a_branch_that_reads_its_own_frames_while_it_is_cancelled_gets_the_outermost():
    """An exception that is thrown into a task passes its outer coroutines without resuming them."""

    @types.coroutine
    def inner():
        try:
            yield
        except asyncio.CancelledError:
            return names()

    async def outer():
        asyncio.current_task().cancel()
        return await inner()

    assert asyncio.run(outer()) == ("outer",)


def test_a_branch_that_has_ended_eagerly_has_no_frames():
    async def nothing():
        pass

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        branch = asyncio.create_task(nothing(), name="ended")
        await branch
        return names(branch), gather_of(branch), position(branch)

    assert asyncio.run(main()) == ((), None, "ended")


def test_a_suspended_branch_has_the_frames_of_coroutines_and_both_sorts_of_generators():
    @types.coroutine
    def innermost(future):
        yield from future

    async def items(future):
        yield await innermost(future)

    async def outermost(future):
        async for _ in items(future):
            pass

    async def main():
        future = asyncio.get_running_loop().create_future()
        branch = asyncio.create_task(outermost(future))
        unstarted = names(branch)
        await asyncio.sleep(0)
        suspended = names(branch)
        future.set_result(None)
        await branch
        return unstarted, suspended

    assert asyncio.run(main()) == (("outermost",), ("outermost", "items", "innermost"))
