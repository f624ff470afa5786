"""What a worker must do after an error of Redis, before it fetches again."""

from __future__ import annotations

from collections.abc import Iterable

from chronosd.errors import ErrorClass


class Recovery:
    """Repairs that are due, and the queues whose replies were lost."""

    def __init__(self) -> None:
        self.repairs: set[ErrorClass] = set()
        """RECREATE the consumer groups, or RECONNECT, before the next cycle."""
        self.lost_replies: set[int] = set()
        """Queues for which a fetch got no reply. It may have delivered entries, which ``XPENDING`` finds."""
        self.answered_at = 0.0
        """Monotonic instant of the last reply to a cycle."""

    def note_answer(self, now: float) -> None:
        """Redis has replied to a cycle."""
        self.answered_at = now

    def require(self, repair: ErrorClass) -> None:
        """Has the loop make a repair before the next cycle."""
        self.repairs.add(repair)

    def repaired(self) -> None:
        """All repairs are made."""
        self.repairs.clear()

    def note_lost_replies(self, queues: Iterable[int]) -> None:
        """Stops fetching from these queues until their pending entries are known."""
        self.lost_replies.update(queues)

    def note_found(self, queue: int) -> None:
        """The worker knows all entries of the queue that are pending for it."""
        self.lost_replies.discard(queue)
