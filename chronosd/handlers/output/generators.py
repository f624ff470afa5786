"""Runs a handler that is a generator function."""

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any

from chronosd.handlers.signature import is_async_handler, piece_type
from chronosd.task import running_task


def emitting(
    func: Any, generate: Callable[..., Any], local_names: Mapping[str, Any] | None = None
) -> Callable[..., Any]:
    """Returns a function that runs a generator function to its end, in the current task.

    Each ``yield`` acts as a call of `chronosd.Task.emit` in its place. So an error of ``emit`` is raised
    inside the generator, and runs its ``except`` and ``finally`` blocks.

    Args:
        func: the generator function, whose annotation has the type of the pieces.
        generate: ``func``, or a function that calls it.
        local_names: further names for string annotations.
    """
    wanted = cache(lambda: piece_type(func, local_names))  # Django's tasks get its error only when they run

    def open_output() -> Callable[[Any], None]:
        task = running_task.get()
        assert task is not None, "only attempts call the handlers"
        steps = task._open()
        steps.open_output().piece_type = wanted()
        return steps.emit

    def call(*args: Any, **kwargs: Any) -> Any:
        emit, pieces = open_output(), generate(*args, **kwargs)
        error: BaseException | None = None
        while True:
            try:
                piece = next(pieces) if error is None else pieces.throw(error)
            except StopIteration as end:
                return end.value
            error = _error_of(emit, piece)

    async def call_async(*args: Any, **kwargs: Any) -> None:
        emit, pieces = open_output(), generate(*args, **kwargs)
        error: BaseException | None = None
        while True:
            try:
                piece = await (anext(pieces) if error is None else pieces.athrow(error))
            except StopAsyncIteration:
                return
            error = _error_of(emit, piece)

    return call_async if is_async_handler(func) else call


def _error_of(emit: Callable[[Any], None], piece: Any) -> BaseException | None:
    try:
        emit(piece)
    except BaseException as error:
        return error
    return None
