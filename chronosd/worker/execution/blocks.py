"""Measures for how long the event loop has been blocked, which a task's timeout must not count."""

from collections import deque

_LONG_NS = 1_000_000_000
"""A gap between two beats of the event loop that is this long is a block."""
_KEPT = 100


class Blocks:
    """The latest long gaps between the beats of an event loop. Instants are monotonic nanoseconds."""

    def __init__(self) -> None:
        self._gaps: deque[tuple[int, int]] = deque(maxlen=_KEPT)
        self._beat_ns = 0

    def note_beat(self, now_ns: int) -> None:
        """Records that the event loop is running."""
        if self._beat_ns and now_ns - self._beat_ns >= _LONG_NS:
            self._gaps.append((self._beat_ns, now_ns))
        self._beat_ns = now_ns

    def total_ns(self, since_ns: int) -> int:
        """Returns for how long the event loop has been blocked since an instant."""
        return sum(max(end_ns - max(start_ns, since_ns), 0) for start_ns, end_ns in self._gaps)
