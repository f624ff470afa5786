"""Declaring, calling and testing functions, without a server."""

import asyncio
import copy
import dataclasses
import inspect
import pickle
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import date
from zoneinfo import ZoneInfo

import pytest

from chronosd import Chain, InvalidTask, Kind, RetryIn, State, connect, current_task, default_client, handler
from chronosd.testing import (
    AsyncRecordingClient,
    Failed,
    Postponed,
    RecordingClient,
    Rejected,
    Succeeded,
    assert_idempotent,
    run,
)


@handler(queue="calendar", retention="1h")
def new_year(year: int) -> "date":
    """The first day."""
    return date(year, 1, 1)


def test_it_remains_a_function():
    @handler("async")
    async def later(): ...

    assert new_year(2026) == date(2026, 1, 1)
    assert (new_year.__name__, new_year.__doc__) == ("new_year", "The first day.")
    assert list(inspect.signature(new_year).parameters) == ["year"]
    assert pickle.loads(pickle.dumps(new_year)) is new_year
    assert [inspect.iscoroutinefunction(one) for one in (later, new_year)] == [True, False]


@pytest.mark.parametrize("recorder", [RecordingClient, AsyncRecordingClient])
def test_one_connected_client_serves_both_forms_and_all_threads(recorder):
    async def later():
        task = await new_year.aenqueue(2)
        return await task.aresult(), (await task.astatus()).result, (await new_year.astatus(task.id)).result

    with connect(recorder(inline=True)) as client, ThreadPoolExecutor() as pool:
        task = pool.submit(new_year.enqueue, 1).result()
        assert task.result() == new_year.status(task.id).result == date(1, 1, 1)
        assert set(asyncio.run(later())) == {date(2, 1, 1)}
        with connect(RecordingClient()):
            new_year.enqueue(3)
        new_year.enqueue(4)
    assert [one.args for one in client.enqueued] == [{"year": 1}, {"year": 2}, {"year": 4}]
    assert (task.kind, task.status().state) == (f"{__name__}.new_year", State.COMPLETED)
    assert dataclasses.asdict(pickle.loads(pickle.dumps(task))) == dataclasses.asdict(task)


def test_using_leaves_the_function_unchanged():
    with connect(RecordingClient()) as client:
        new_year.using(queue="low").using(delay="5m").enqueue(1)
        new_year.enqueue(1)
    assert [(one.queue, one.delay) for one in client.enqueued] == [("low", "5m"), ("calendar", None)]


def test_a_copy_of_a_kind_has_its_own_options():
    other = copy.copy(new_year.kind)
    other.queue = "low"
    assert (other.queue, new_year.kind.queue) == ("low", "calendar")


def test_a_function_may_have_a_second_kind_with_other_options():
    strict = handler("strict", retry_on=())(new_year)
    assert [type(run(one.bind(0))) for one in (strict, new_year)] == [Rejected, Failed]


def test_annotations_may_name_local_types():
    @dataclasses.dataclass
    class Point:
        x: int

    @handler("twice", retention="1m")
    def twice(point: "Point") -> "Iterable[Point]":
        return [point, point]

    with connect(RecordingClient(inline=True)):
        assert twice.enqueue(Point(1)).result() == [Point(1), Point(1)]


def test_a_transaction_is_never_dropped_silently():
    with pytest.raises(InvalidTask, match="transaction"):
        new_year.using(transaction="default").bind(1)


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ({"max_retries": 1}, "did you mean 'max_retry'"),
        ({"bind": True}, "current_task"),
        ({"delay": 1}, "using"),
        ({"retention": "soon"}, "retention: "),
        ({"queue": "a{b}"}, "queue"),
        ({"timeout": 0}, "timeout: "),
        ({"validate": "no"}, "True or False"),
        ({"expires": -1}, "must not be negative"),
        ({"retry": 3}, "max_retry"),
        ({"retry": {"base": "1m", "cap": "1s"}}, "longer than cap"),
        ({"retry_on": ("OSError",)}, "exception classes"),
        ({"supplied": ["db"]}, "no parameter 'db'"),
        ({"cron": "61 * * * *"}, "schedule f: cron: "),
        ({"every": "500ms"}, "every: "),
        ({"every": 1, "cron": "@daily"}, "either cron or every"),
        ({"timezone": "UTC"}, "either cron or every"),
        ({"every": 1, "timezone": "UTC"}, "no time zone"),
        ({"cron": "@daily", "timezone": "Mars"}, "timezone: "),
        ({"cron": "@daily", "misfire": "all"}, "misfire: "),
    ],
)
def test_a_wrong_option_is_refused_at_import(options, problem):
    with pytest.raises(InvalidTask, match=problem):
        handler("f", **options)(lambda: None)


@pytest.mark.parametrize(
    ("decorate", "func", "problem"),
    [
        (handler, lambda: None, "needs a name"),
        (handler("f"), lambda *ids: None, "take a list"),
        (handler("f"), lambda a, /: None, "positional-only"),
        (handler("f"), lambda self, a: None, "current_task"),
        (handler("f"), contextmanager(lambda: (yield)), "cover only the creation of the generator"),
        (handler("f"), date, "class"),
        (handler("f", every=1), lambda a: None, "missing argument 'a'"),
    ],
)
def test_a_function_that_cannot_be_a_task_is_refused(decorate, func, problem):
    with pytest.raises(InvalidTask, match=problem):
        decorate(func)


def test_celery_calls_name_their_replacement():
    with pytest.raises(AttributeError, match=r"new_year\.enqueue\("):
        new_year.delay(1)
    with pytest.raises(AttributeError, match=r"new_year\.using\("):
        new_year.apply_async((1,))
    with pytest.raises(TypeError, match="did you mean 'delay'"):
        new_year.using(countdown=1)


@pytest.mark.parametrize(
    ("retry_on", "error", "outcome"),
    [
        (None, KeyError(), Failed),
        (OSError, ConnectionError(), Failed),
        ((OSError,), KeyError(), Rejected),
        ((OSError,), ExceptionGroup("", [KeyError(), OSError()]), Failed),
        ((), ExceptionGroup("", [KeyError()]), Rejected),
        ((), RetryIn(1), Postponed),
    ],
)
def test_retry_on_decides_what_is_retried(retry_on, error, outcome):
    def fail(task=None):
        raise error

    assert type(run(handler("f", retry_on=retry_on)(fail).bind())) is outcome
    assert type(run(Kind("k", retry_on=retry_on).handler(lambda task: fail()))) is outcome


def test_current_task_is_that_of_the_running_handler():
    @handler("inner", retention="1m")
    def inner():
        return current_task().kind

    @handler("outer")
    def outer():
        return [inner.enqueue().result(), inner(), current_task().headers["tenant"]]

    with connect(RecordingClient(inline=True)):
        assert run(outer.using(headers={"tenant": "a"}).bind()) == Succeeded(b'["inner","outer","a"]')
    assert run(lambda task: current_task() is task) == Succeeded(b"true")
    with pytest.raises(RuntimeError, match="outside a task"):
        inner()


def test_tasks_of_a_handler_under_test_go_to_its_client():
    @handler("outer")
    def outer():
        new_year.enqueue(1)

    own = RecordingClient()
    with connect(RecordingClient()) as other:
        assert run(outer.bind(), client=own) == Succeeded()
    assert (len(own.enqueued), other.enqueued) == (1, [])
    with pytest.raises(AssertionError, match="new_year"):
        assert_idempotent(outer.bind())


def test_functions_are_steps_and_links_of_chains():
    @handler("next")
    def next_year():
        task = current_task()
        return task.step("day", new_year, task.prev_result(date).year + 1).year

    with connect(RecordingClient(inline=True)) as client:
        default_client().enqueue_chain(Chain().then(new_year.bind(1)).then(next_year.bind()))
    assert client.enqueued[-1].outcome == Succeeded(b"2")


def test_without_validation_arguments_are_plain_json_values():
    @handler("legacy", validate=False, retention="1m")
    def legacy(job_id: str, day: date = "never", **more: "Missing") -> date:  # noqa: F821
        assert (job_id, day, more) == (7, "2026-01-01", {"pages": [1]})
        return date(2026, 1, 1)

    with connect(RecordingClient(inline=True)):
        assert legacy.enqueue(7, "2026-01-01", pages=[1]).result() == date(2026, 1, 1)
    assert legacy.declaration.arguments.warnings == []
    with pytest.raises(InvalidTask, match=r": day.*with validate=False"):
        legacy.bind("7", date(2026, 1, 1))
    with pytest.raises(InvalidTask, match="missing argument 'job_id'"):
        legacy.bind()
    with pytest.raises(TypeError, match=r"@handler\(validate="):
        legacy.using(validate=False)


def test_a_schedule_takes_a_zone_and_turns_declared_options_off():
    @handler("report", key="reports", expires="1h")
    def report(language: str = "en"): ...

    report.schedule("off", cron="0 9 * * *", timezone=ZoneInfo("Europe/Berlin"), key=False, expires=False)
    report.schedule("own", every=60, key=0)
    off, own = (schedule.build(1024, ()) for schedule in report.declaration.schedules)
    assert (off.rule.timezone, off.configured.key, off.configured.expires_ms) == ("Europe/Berlin", "", 0)
    assert own.configured.key == "0"
    assert own.payload == b"{}", "without defaults, which older code may not know"
