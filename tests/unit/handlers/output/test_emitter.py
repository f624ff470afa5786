"""A piece is added, ignored or refused, so that no ending of an attempt leaves a wrong output."""

import asyncio
import contextvars
import threading
from contextlib import suppress
from functools import partial

import pytest

from chronosd import Interrupted, RateLimited, SkipRetry
from chronosd.broker.tasks.output import Head
from chronosd.broker.tasks.steps import CANCELLED_NOTE, FORGOTTEN, OUTPUT_NOTE
from chronosd.handlers.outcome import CANCELLED, Failed, Postponed, Rejected
from chronosd.handlers.output.log import Log, entries_in
from chronosd.task import running_task
from chronosd.testing import make_task, run
from tests.unit.handlers.output.test_attempt import Followed, emits


def assert_refused(outcome, words):
    assert isinstance(outcome, Rejected)
    assert words in outcome.error


async def say(task, *pieces):
    for piece in pieces:
        task.emit(piece)
        await asyncio.sleep(0)


async def limited_once(task):
    await say(task, f"try {task.attempt}")
    if task.attempt == 1:
        raise RateLimited(1)


def test_a_step_stays_whole_beside_a_step_that_is_rate_limited():
    async def handler(task):
        await asyncio.gather(task.step("a", limited_once, task), task.step("b", say, task, *range(20)))

    task = Followed(handler)
    assert isinstance(task.one(), Postponed)
    assert "step:b" in task.fields
    assert task.to_the_end()[0] == [*range(20), "try 2"]


def test_a_step_stays_whole_if_it_outlasts_a_failed_handler():
    async def handler(task):
        branches.append(asyncio.create_task(task.step("b", say, task, *range(20))))
        await asyncio.sleep(0)
        emits(task, fails=task.attempt == 1)
        await branches[-1]

    async def first_attempt():
        assert isinstance(await task.one_async(), Failed)
        await branches[0]

    task, branches = Followed(handler), []
    asyncio.run(first_attempt())
    assert task.to_the_end()[0] == [*range(20)]


def test_a_thread_that_outlives_its_step_emits_nothing_after_the_handlers_end():
    def start(task):
        late.append(partial(contextvars.copy_context().run, task.emit, "late"))
        emits(task, "half", fails=True)

    task, late = Followed(lambda task: task.step("answer", start, task)), []
    assert isinstance(task.one(), Failed)
    late[0]()
    assert task.seen == ["half"]


# -- callbacks without the step's context ------------------------------------------------------------


async def call_back(task, context=None):
    """Emits as a library does that has a thread of its own."""
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(lambda *_: None)
    thread = threading.Thread(
        target=loop.call_soon_threadsafe, args=(task.emit, "line"), context=context or contextvars.Context()
    )
    thread.start()
    thread.join()
    await asyncio.sleep(0)


async def async_callback(task):
    await task.step("build", call_back, task)


def sync_callback(task):
    task.step("build", lambda: asyncio.run(call_back(task)))


async def callback_of_another_task(task):
    (context := contextvars.Context()).run(running_task.set, make_task(None))
    await task.step("build", call_back, task, context)


async def callback_after_a_rate_limit(task):
    async def build():
        await say(task, 1, 2, 3)
        await call_back(task)

    await asyncio.gather(task.step("a", limited_once, task), task.step("build", build))


@pytest.mark.parametrize(
    "handler", [async_callback, sync_callback, callback_of_another_task, callback_after_a_rate_limit]
)
def test_a_callback_during_a_step_must_have_its_context(handler):
    assert_refused(Followed(handler).one(), "contextvars.copy_context()")
    assert_refused(run(handler), "contextvars.copy_context()")


@pytest.mark.parametrize("is_async", [True, False])
def test_a_rerun_calls_a_step_again_whose_callback_was_refused(is_async):
    async def build(task):
        await call_back(task, contextvars.copy_context() if is_fixed else None)

    async def async_handler(task):
        await task.step("build", build, task)

    def sync_handler(task):
        task.step("build", lambda: asyncio.run(build(task)))

    task, is_fixed = Followed(async_handler if is_async else sync_handler), False
    for _ in range(2):
        assert_refused(task.one(), "contextvars.copy_context()")
    is_fixed = True
    assert task.to_the_end() == (["line"], 0)


def test_a_callback_with_the_context_of_its_step_keeps_its_pieces():
    async def handler(task):
        await task.step("build", lambda: call_back(task, contextvars.copy_context()))
        await task.sleep("nap", 1)

    assert Followed(handler).to_the_end() == (["line"], 0)


# -- cursors -----------------------------------------------------------------------------------------


def rows(task, end=3, *, is_silent=False):
    for n in range(task.cursor or 0, end):
        emits(task, *[] if is_silent else [n], fails=is_silent and (n, task.attempt) == (1, 1))
        task.cursor = n + 1


def sets_first(task):
    task.cursor = 1
    yield 0


def header_after_the_read(task):
    start = task.cursor
    yield f"from {start}"


def step_after_the_read(task):
    task.step(f"page {task.cursor}", emits, task, "row")


def catches_the_refusal(task):
    with suppress(Exception):
        task.step("rows", rows, task)


@pytest.mark.parametrize(
    "handler", [rows, sets_first, header_after_the_read, step_after_the_read, catches_the_refusal]
)
def test_a_piece_after_a_use_of_the_cursor_is_refused(handler):
    assert_refused(Followed(handler).one(), "use one step per page")


def test_a_direct_call_gets_the_refusal_as_an_error():
    with pytest.raises(SkipRetry, match="use one step per page"):
        rows(make_task(None))


@pytest.mark.parametrize("is_caught", [True, False])
def test_a_silent_loop_in_a_step_may_have_pieces_before_and_after_it(is_caught):
    def load(task):
        task.emit("loading")
        rows(task, is_silent=True)

    def handler(task):
        yield "head"
        if is_caught:
            with suppress(OSError):
                task.step("load", load, task)
        task.step("load", load, task)
        yield "foot"
        task.sleep("nap", 1)

    task = Followed(handler)
    task.one()
    assert task.to_the_end()[0] == ["head", "loading", "foot"]


def pages(task):
    def emit_page(after):
        emits(task, after, fails=(after, task.attempt) == (2, 1))
        return after + 1 if after < 2 else None

    yield "head"
    after = 0
    while after is not None:
        after = task.step(f"page:{after}", emit_page, after)


def test_a_loop_with_one_step_per_page_resumes_exactly():
    task = Followed(pages)
    assert isinstance(task.one(), Failed)
    assert task.to_the_end()[0] == ["head", 0, 1, 2]


def stored_by_4_0(handler, page, **more):
    """Returns a task whose cursor is 2. ``page`` is as 4.0.0 has stored it, with spaces between records."""
    raw = b"0 0\x1e" + page.replace(b" ", b"\x1e")
    log, task = Log(entries_in([raw])), Followed(handler)
    task.fields = {
        "out:0": raw,
        OUTPUT_NOTE: Head(1, log.pieces, log.checksum).encode(),
        "cursor": b"2",
    } | more
    task.count = 1
    task.look()
    return task


@pytest.mark.parametrize("header", ["head", "another head"])
@pytest.mark.parametrize("end", [2, 3])
@pytest.mark.parametrize("label", [b"", b">\x01 ", b">rows "])
def test_a_loop_that_4_0_has_begun_is_refused_until_it_has_steps(header, end, label):
    def handler(task):
        yield header
        task.step("rows", rows, task, end) if label == b">rows " else rows(task, end)

    task = stored_by_4_0(handler, b'"head" < ' + label + b"0 = 1 =")
    assert task.seen == ["head", 0, 1]
    for _ in range(2):  # an operator runs it again
        assert_refused(task.one(), "use one step per page")
    task.func = pages
    assert task.to_the_end()[0] == ["head", 0, 1, 2]


@pytest.mark.parametrize("label", [b">rows", b">\x01\x1frows"])
def test_a_loop_in_a_step_that_4_0_has_finished_is_replayed(label):
    def handler(task):
        yield "head"
        task.step("rows", rows, task, 2)
        yield "foot"

    task = stored_by_4_0(handler, b'"head" < ' + label + b" 0 = 1 = !rows", **{"step:rows": b"null"})
    assert task.to_the_end() == (["head", 0, 1, "foot"], 0)


def test_a_silent_loop_that_4_0_has_begun_goes_on():
    def handler(task):
        yield "head"
        rows(task, is_silent=True)

    assert stored_by_4_0(handler, b'"head" < =').to_the_end() == (["head"], 0)


# -- cancellations -----------------------------------------------------------------------------------


@pytest.mark.parametrize("last_words", [[], ["stopped"]])
@pytest.mark.parametrize("is_async", [True, False])
def test_the_attempts_of_a_clean_up_keep_the_partial_answer(is_async, last_words):
    def sync_handler(task):
        try:
            yield "head"
            task.step("answer", emits, task, "half", fails=True)
        except Interrupted:
            emits(task, *last_words)
            task.sleep("nap", 1)
            raise

    async def async_handler(task):
        try:
            yield "head"
            await task.step("answer", emits, task, "half", fails=True)
        except asyncio.CancelledError:
            emits(task, *last_words)
            await task.sleep("nap", 1)
            raise

    task = Followed(async_handler if is_async else sync_handler)
    assert isinstance(task.one(), Failed)
    task.fields[CANCELLED_NOTE] = FORGOTTEN
    assert task.until_awake() == CANCELLED
    assert (task.seen, task.restarts) == (["head", "half", *last_words], 0)
