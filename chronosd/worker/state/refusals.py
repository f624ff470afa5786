"""Decides which tasks a `RateLimited` holds.

A refused task holds its kind, or if it has a key, only the tasks of its kind with that key. But if one new
key after another is refused, the provider's limit is not per key, and each task would cost a refused call.
The whole kind is then held too: for a second after `_STREAK` keys, and twice as long after each further
`_STREAK`. Keys that were refused before do not count, or a few broken endpoints would hold all the others.
"""

from chronosd.broker.tasks.holds import hold_scope

_STREAK = 10
_MAX_DOUBLINGS = 12
_MAX_KEYS = 10_000


class Refusals:
    """A worker's memory of the keys whose tasks have raised `RateLimited`. Queues are given by index."""

    def __init__(self) -> None:
        self._refused: dict[tuple[int, str], None] = {}
        self.streaks: dict[tuple[int, str], int] = {}
        """By queue and kind: how many keys in a row were refused for the first time."""

    def note_other_outcome(self, queue: int, kind: str) -> None:
        """Records that a task has ended without `RateLimited`, which ends its kind's streak."""
        self.streaks.pop((queue, kind), None)

    def note_refusal(self, queue: int, kind: str, key: str | None, hold_s: float) -> dict[str, float]:
        """Records a `RateLimited`. Returns the seconds for which to hold each scope; see `hold_scope`."""
        scope = hold_scope(kind, key)
        if not key or (queue, scope) in self._refused:
            return {scope: hold_s}
        self._refused[queue, scope] = None
        if len(self._refused) > _MAX_KEYS:
            del self._refused[next(iter(self._refused))]
        streak = self.streaks[queue, kind] = self.streaks.get((queue, kind), 0) + 1
        if streak < _STREAK:
            return {scope: hold_s}
        return {scope: hold_s, kind: min(hold_s, 2 ** min(streak // _STREAK - 1, _MAX_DOUBLINGS))}
