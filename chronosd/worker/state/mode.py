"""Whether a worker fetches, by the orders of its supervisor."""

from __future__ import annotations


class Mode:
    """A quiet worker may resume fetching, and a draining one may not."""

    def __init__(self) -> None:
        self.is_fetching = True
        self.is_draining = False
        self.paused: frozenset[int] = frozenset()
        """Queues of which no task is fetched or started."""

    def quiet(self) -> None:
        """Stops fetching."""
        self.is_fetching = False

    def resume(self) -> None:
        """Fetches again, unless the worker drains."""
        self.is_fetching = not self.is_draining

    def drain(self) -> None:
        """Stops fetching permanently."""
        self.is_draining, self.is_fetching = True, False

    def pause_only(self, queues: frozenset[int]) -> frozenset[int]:
        """Pauses these queues and resumes all others. Returns the resumed queues."""
        resumed, self.paused = self.paused - queues, queues
        return resumed
