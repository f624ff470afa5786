"""The types that ``@handler`` has for a generator function. Only type checkers import this module.

A further type parameter of `Function` would be ``Any`` for other functions. mypy would then find several
overloads of `chronosd.Task.step` for such a function, and lose the type of its result.
"""

# mypy: disable-error-code="empty-body"

from typing import Unpack

from chronosd.client.options import StreamOptions, TaskId
from chronosd.client.stream import Stream
from chronosd.functions.function import Enqueued, Function


class EnqueuedGenerator[V, Y](Enqueued[V]):
    """An `Enqueued` whose handler yields values of the type ``Y``."""

    def stream(self, **options: Unpack[StreamOptions]) -> Stream[Y]: ...


class GeneratorFunction[**P, R, V, Y](Function[P, R, V]):
    """A `Function` that yields values of the type ``Y``."""

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> EnqueuedGenerator[V, Y]: ...
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> EnqueuedGenerator[V, Y]: ...
    def stream(self, task_id: TaskId, **options: Unpack[StreamOptions]) -> Stream[Y]: ...
