"""Recording clients give the output of their inline tasks."""

import asyncio
from collections.abc import AsyncIterator, Generator
from datetime import date

import pytest

from chronosd import ResultTimeout, TaskFailed, TaskNotFound, current_task, handler


@handler("output:days")
def days(fails: bool = False) -> Generator[date, None, int]:
    yield date(2027, 1, 9)
    if fails:
        raise OSError("told to")
    return 1


@handler("output:approved")
async def approved() -> AsyncIterator[str]:
    yield "asked"
    yield await current_task().wait_for("answer", timeout=None)


def test_an_inline_task_has_its_output_and_is_kept(chronosd_inline):
    task = days.enqueue()
    assert [*task.stream()] == [*days.stream(task.id)] == [date(2027, 1, 9)]
    assert chronosd_inline.enqueued[0].output == ["2027-01-09"]
    assert task.result() == 1
    with pytest.raises(TaskNotFound):
        next(iter(approved.stream(task.id)))


def test_the_failure_of_an_inline_task_follows_its_output(chronosd_inline):
    with pytest.raises(OSError, match="told to"):
        days.enqueue(fails=True)
    pieces = iter(days.stream(chronosd_inline.enqueued[0].id))
    assert next(pieces) == date(2027, 1, 9)
    with pytest.raises(TaskFailed):
        next(pieces)


def test_a_stream_continues_after_an_inline_wait(chronosd_inline):
    async def rest():
        return [piece async for piece in stream]

    pieces = iter(stream := (task := approved.enqueue()).stream())
    assert next(pieces) == "asked"
    with pytest.raises(ResultTimeout):
        next(pieces)
    chronosd_inline.signal(task, "answer", "yes")
    assert asyncio.run(rest()) == ["yes"]


def test_the_stream_of_a_task_that_is_only_recorded_names_the_remedy(chronosd_recorder):
    with pytest.raises(ResultTimeout, match="inline=True"):
        next(iter(days.enqueue().stream()))
