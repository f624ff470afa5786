"""What is read off a handler: async or not, the type of its arguments, how a payload is validated."""

import asyncio
import contextlib
import contextvars
import functools
import typing
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from typing import Annotated, Any, Generic, NotRequired, TypedDict, TypeVar

import pytest
import uvloop
from asgiref.sync import async_to_sync
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, field_validator

import chronosd
from chronosd.errors import HandlerError, InvalidPayload, InvalidTask
from chronosd.handlers.loading.load import Handler, make_handler
from chronosd.handlers.outcome import Rejected, from_exception
from chronosd.handlers.signature import args_type, is_async
from chronosd.task import Task
from chronosd.testing import run

if typing.TYPE_CHECKING:
    from decimal import Decimal as OnlyForTypeCheckers

T = TypeVar("T")


@dataclass
class Welcome:
    user_id: int
    tags: tuple[str, ...] = ()


class Resize(BaseModel):
    model_config = ConfigDict(extra="forbid")
    width: Annotated[int, Field(gt=0)]
    secret: str = ""

    @field_validator("secret")
    @classmethod
    def short(cls, value: str) -> str:
        if len(value) > 8:
            raise ValueError(f"too long: {value}")
        return value


class Line(TypedDict):
    sku: str
    count: NotRequired[int]


class Order(TypedDict):
    lines: list[Line]


def call(handler: Handler, args: Any) -> Any:
    task = Task("id", "kind", "queue", args)
    return asyncio.run(handler.func(task)) if handler.is_async else handler.func(task)


def wrapping(func: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(func)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return func(*args, **kwargs)

    return wrapper


def blocking(func: Callable[..., Any]) -> Callable[..., Any]:
    """A decorator that makes a plain function of a coroutine function, as asgiref's async_to_sync."""

    @functools.wraps(func)
    def wrapper(task: Any) -> Any:
        coroutine = func(task)
        try:
            coroutine.send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("it waited")

    return wrapper


async def asynchronous(task: Task[Welcome]) -> int:
    return task.args.user_id


def synchronous(task: Task[Welcome]) -> int:
    return task.args.user_id


async def with_setting(setting: int, task: Task[Welcome]) -> int:
    return setting + task.args.user_id


def with_keyword(task: Task[Welcome], *, plus: int = 0) -> int:
    return plus + task.args.user_id


class Methods:
    async def bound(self, task: Task[Welcome]) -> int:
        return task.args.user_id

    @staticmethod
    def static(task: Task[Welcome]) -> int:
        return task.args.user_id

    @classmethod
    async def of_class(cls, task: Task[Welcome]) -> int:
        return task.args.user_id


class AsyncCallable:
    async def __call__(self, task: Task[Welcome]) -> int:
        return task.args.user_id


class SyncCallable:
    def __call__(self, task: Task[Welcome]) -> int:
        return task.args.user_id


@pytest.mark.parametrize(
    ("func", "expected_async", "result"),
    [
        (asynchronous, True, 5),
        (synchronous, False, 5),
        (functools.partial(with_setting, 10), True, 15),
        (functools.partial(functools.partial(with_setting), 10), True, 15),
        (functools.partial(with_keyword, plus=1), False, 6),
        (wrapping(asynchronous), True, 5),
        (wrapping(wrapping(functools.partial(with_setting, 10))), True, 15),
        (wrapping(synchronous), False, 5),
        (blocking(asynchronous), True, 5),
        (Methods().bound, True, 5),
        (Methods.static, False, 5),
        (Methods.of_class, True, 5),
        (staticmethod(asynchronous), True, 5),
        (AsyncCallable(), True, 5),
        (SyncCallable(), False, 5),
        (functools.partial(AsyncCallable()), True, 5),
        (wrapping(AsyncCallable()), True, 5),
    ],
)
def test_a_handler_is_recognised_through_what_it_is_wrapped_in(
    func: Any, expected_async: bool, result: int
) -> None:
    handler = make_handler("kind", func)
    assert handler.is_async is expected_async
    assert handler.args_type is Welcome
    assert call(handler, handler.validate(b'{"user_id":5}')) == result


def with_run(func: Any, note: Callable[[], None]) -> Any:
    return lambda task: note() or asyncio.run(func(task))


def with_own_loop(func: Any, note: Callable[[], None]) -> Any:
    def wrapper(task: Any) -> Any:
        note()
        with contextlib.closing(asyncio.new_event_loop()) as loop:
            return loop.run_until_complete(func(task))

    return wrapper


def with_asgiref(func: Any, note: Callable[[], None]) -> Any:
    return lambda task: note() or async_to_sync(func)(task)


def with_future(func: Any, note: Callable[[], None]) -> Any:
    return lambda task: note() or asyncio.create_task(contextvars.copy_context().run(func, task))


def as_asgiref_object(func: Any, note: Callable[[], None]) -> Any:
    async def noted(task: Any) -> Any:
        return note() or await func(task)

    return async_to_sync(noted)


class Descriptor:
    def __init__(self, func: Any, note: Callable[[], None]) -> None:
        self.func, self.note = func, note

    def __get__(self, *_: Any) -> Any: ...

    def __call__(self, task: Any) -> Any:
        return self.note() or asyncio.run(self.func(task))


@pytest.mark.parametrize(
    "wrap", [with_run, with_own_loop, with_asgiref, with_future, as_asgiref_object, Descriptor]
)
def test_a_plain_wrapper_is_called_once_where_it_can_work(wrap: Any) -> None:
    calls = []
    func = functools.wraps(asynchronous)(wrap(asynchronous, lambda: calls.append(1)))
    assert call(make_handler("kind", func), Welcome(5)) == 5
    assert calls == [1]


@pytest.mark.parametrize("raised", [RuntimeError, LookupError, chronosd.SkipRetry])
def test_a_wrapper_whose_helper_starts_a_loop_is_not_repeated_and_gets_the_remedy(raised: Any) -> None:
    calls = []

    def helper(task: Any) -> Any:
        with contextlib.closing(asynchronous(task)) as coroutine:
            return asyncio.run(coroutine)

    @functools.wraps(asynchronous)
    def wrapper(task: Any) -> Any:
        calls.append(1)
        try:
            return helper(task)
        except RuntimeError as error:
            if raised is RuntimeError:
                raise
            raise raised from error

    with pytest.raises(raised) as failure:
        call(make_handler("kind", wrapper), Welcome(5))
    assert calls == [1]
    assert str(failure.value.__cause__ or failure.value).count("call asyncio.run directly") == 1


def test_a_wrapper_that_reenters_uvloop_gets_the_remedy() -> None:
    @functools.wraps(asynchronous)
    def wrapper(task: Any) -> Any:
        loop = asyncio.get_running_loop()
        return loop.run_until_complete(loop.create_future())

    with pytest.raises(RuntimeError, match="cannot start another"):
        uvloop.run(make_handler("kind", wrapper).func(None))


def test_another_error_of_a_wrapper_is_unchanged() -> None:
    @functools.wraps(asynchronous)
    def wrapper(task: Any) -> Any:
        raise RuntimeError("the feedback loop is already running")

    with pytest.raises(RuntimeError, match=r"^the feedback loop is already running$"):
        call(make_handler("kind", wrapper), Welcome(5))


def test_a_decorator_that_hides_the_parameters_is_refused_with_the_remedy() -> None:
    with pytest.raises(InvalidTask, match=r"must use functools\.wraps"):
        chronosd.handler("hidden")(async_to_sync(asynchronous))


def test_a_lambda_is_a_handler_without_a_type() -> None:
    handler = make_handler("kind", lambda task: task.args["n"] + 1)
    assert not handler.is_async
    assert call(handler, handler.validate(b'{"n":1}')) == 2


def generator(task: Any) -> Iterator[int]:
    yield 1


async def async_generator(task: Any) -> AsyncIterator[int]:
    yield 1


class GeneratorCallable:
    def __call__(self, task: Any) -> Iterator[int]:
        yield 1


@pytest.mark.parametrize(
    ("func", "is_async"),
    [
        (generator, False),
        (async_generator, True),
        (functools.partial(generator), False),
        (functools.partial(async_generator), True),
        (GeneratorCallable(), False),
    ],
)
def test_any_form_of_a_generator_can_be_a_handler(func: Any, is_async: bool) -> None:
    assert make_handler("kind", func).is_async is is_async
    assert run(func).output == [1]


@pytest.mark.parametrize(
    ("func", "sentence"),
    [
        (wrapping(async_generator), "yields, but has a decorator that does not"),
        (contextlib.contextmanager(generator), "yields, but has a decorator that does not"),
        (AsyncCallable, "is a class"),
        (Welcome, "is a class"),
        (5, "must be a function (got int)"),
        (None, "must be a function (got NoneType)"),
        (lambda: None, "must take the parameters (task)"),
        (lambda a, b: None, "(task); it takes (a, b); the arguments are in task.args"),
        (Methods.bound, "must take the parameters (task)"),
        (lambda *, task: None, "must take the parameters (task)"),
    ],
)
def test_what_cannot_be_a_handler_is_refused_with_a_sentence(func: Any, sentence: str) -> None:
    with pytest.raises(HandlerError) as caught:
        make_handler("kind", func)
    assert sentence in str(caught.value)


def test_a_handler_that_is_not_called_with_one_argument_only_is_fine() -> None:
    def with_default(task: Task[Welcome], again: int = 3) -> int:
        return again

    def with_rest(*args: Any, **kwargs: Any) -> int:
        return len(args)

    assert call(make_handler("kind", with_default), None) == 3
    assert call(make_handler("kind", with_rest), None) == 1


def annotated(hint: Any) -> Callable[..., Any]:
    def handler(task: Any) -> None: ...

    handler.__annotations__["task"] = hint
    return handler


class GenericPayload(BaseModel, Generic[T]):
    value: T


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        (Task[Welcome], Welcome),
        ("Task[Welcome]", Welcome),
        (Task["Welcome"], Welcome),
        ("Task['Welcome']", Welcome),
        (Annotated[Task[Welcome], "note"], Welcome),
        (Task[dict[str, int]], dict[str, int]),
        ("Task[list[Welcome] | None]", list[Welcome] | None),
        (Task[GenericPayload[int]], GenericPayload[int]),
        (Task, Any),
        (Task[Any], Any),
        (Task[T], Any),
        (Any, Any),
        (object, Any),
        ("typing.Any", Any),
    ],
)
def test_the_type_is_taken_from_the_annotation(hint: Any, expected: Any) -> None:
    assert args_type(annotated(hint)) == expected


def test_a_type_that_only_the_enclosing_function_knows_is_found_in_its_closure() -> None:
    @dataclass
    class Local:
        n: int

    def handler(task: Task[Local]) -> Local:
        return Local(1)

    assert args_type(handler) is Local


def only_for_type_checkers(task: Task[OnlyForTypeCheckers]) -> None: ...


@pytest.mark.parametrize(
    ("func", "sentence"),
    [
        (only_for_type_checkers, "'OnlyForTypeCheckers' is not defined in its module"),
        (annotated(Welcome), "must take a Task[T] (got the annotation Welcome)"),
        (annotated(dict[str, Any]), "must take a Task[T] (got the annotation dict[str, typing.Any])"),
        (annotated("Task[("), "cannot be evaluated"),
        (annotated(Task[type(lambda: None)]), "pydantic cannot validate"),  # type: ignore[misc]
    ],
)
def test_an_annotation_that_says_nothing_usable_is_refused(func: Any, sentence: str) -> None:
    with pytest.raises(HandlerError) as caught:
        make_handler("kind", func)
    assert sentence in str(caught.value)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("hint", "payload", "expected"),
    [
        (Task[Welcome], b'{"user_id":1,"tags":["a"]}', Welcome(1, ("a",))),
        (Task[Resize], b'{"width":3}', Resize(width=3)),
        (
            Task[Order],
            b'{"lines":[{"sku":"a"},{"sku":"b","count":2}]}',
            {"lines": [{"sku": "a"}, {"sku": "b", "count": 2}]},
        ),
        (Task[dict[str, Any]], b'{"n":18446744073709551616}', {"n": 2**64}),
        (Task[None], b"null", None),
        (Task[int], b"5", 5),
        (Task[list[Line]], b'[{"sku":"a"}]', [{"sku": "a"}]),
        (Task, b'{"n":18446744073709551616}', {"n": 2**64}),
        (Task, b"null", None),
    ],
)
def test_a_payload_becomes_arguments_of_the_type(hint: Any, payload: bytes, expected: Any) -> None:
    assert make_handler("kind", annotated(hint)).validate(payload) == expected


@pytest.mark.parametrize(
    ("hint", "payload", "expected"),
    [
        (Task[None], b"{}", None),
        (Task[Welcome | None], b"{}", None),
        (Task[dict[str, int]], b"null", {}),
    ],
)
def test_a_task_without_arguments_suits_every_handler_that_needs_none(
    hint: Any, payload: bytes, expected: Any
) -> None:
    """It carries `{}`, from Go also `null`: a handler that takes `Task[None]` was never called."""
    assert make_handler("kind", annotated(hint)).validate(payload) == expected


@pytest.mark.parametrize(
    ("hint", "payload", "said"),
    [
        (Task[Welcome], b"{}", "user_id: Field required"),
        (Task[Welcome], b'{"user_id":"seven"}', "user_id: Input should be a valid integer"),
        (Task[Welcome], b"not json", "not a valid Welcome: Invalid JSON"),
        (Task[Welcome], b"", "not a valid Welcome: Invalid JSON"),
        (Task[Welcome], b"\xff\xfe", "not a valid Welcome: Invalid JSON"),
        (Task[Resize], b'{"width":0}', "width: Input should be greater than 0"),
        (Task[Order], b'{"lines":[{"count":1}]}', "lines.0.sku: Field required"),
        (Task, b"not json", "the payload is not JSON"),
        (Task, b'"\\ud800"', "the payload is not JSON"),
        (Task, b"[" * 100_000, "the payload is not JSON"),
        (Task[dict[str, Any]], b"[" * 100_000, "not a valid dict[str, Any]: Invalid JSON"),
    ],
)
def test_a_payload_that_does_not_validate_rejects_the_task(hint: Any, payload: bytes, said: str) -> None:
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(hint)).validate(payload)
    outcome = from_exception(caught.value)
    assert isinstance(outcome, Rejected)
    assert said in outcome.error


def test_the_error_does_not_show_the_arguments_of_a_validator() -> None:
    def has_signature(value: str, key: str) -> str:
        raise ValueError("wrong signature")

    signed = Annotated[str, AfterValidator(functools.partial(has_signature, key="hunter2"))]
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(Task[list[signed]])).validate(b'["a"]')
    assert str(caught.value) == "the payload is not a valid list[str]: 0: Value error, wrong signature"


def test_the_error_names_the_place_and_not_the_value() -> None:
    """Error texts are logged and shown on pages; payloads hold passwords."""
    payload = b'{"width":"hunter2","%s":1}' % (b"k" * 5000)
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(Task[Resize])).validate(payload)
    assert "hunter2" not in str(caught.value)
    assert len(str(caught.value)) < 1100


def test_a_key_of_the_payload_cannot_write_to_a_terminal() -> None:
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(Task[Resize])).validate(b'{"width":1,"\\u001b[31m\\u0000":1}')
    assert str(caught.value).isprintable()


def test_a_validator_that_shows_the_value_is_bounded() -> None:
    payload = b'{"width":1,"secret":"%s"}' % (b"s" * 100_000)
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(Task[Resize])).validate(payload)
    assert len(str(caught.value)) < 400


def test_a_thousand_mistakes_make_one_short_text() -> None:
    payload = b"[" + b",".join([b'"x"'] * 1000) + b"]"
    with pytest.raises(InvalidPayload) as caught:
        make_handler("kind", annotated(Task[list[int]])).validate(payload)
    assert "and 995 more" in str(caught.value)
    assert len(str(caught.value)) < 1100


def test_is_async_needs_no_signature() -> None:
    assert not is_async(print)
