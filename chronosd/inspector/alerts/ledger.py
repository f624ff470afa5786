"""Decides which problems have begun, grown or ended, and remembers which URLs have yet to be told.

It does no I/O. Instants are unix seconds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Literal

ENDED_AFTER = 3
"""A problem has ended if so many passes in a row have not found it."""
_REPEAT_S = 86_400.0
_SAME_AS = {"no-group": "behind", "unserved": "behind"}
"""A backlog does not end when its queue loses its workers."""
_GROWTH = 10
"""A reported problem hides further failures of its kind, so it is repeated after this growth."""

News = Literal["New", "Still", "Ended"]


@dataclass(frozen=True, slots=True)
class Alert:
    """A problem, without an error's text, an argument or a key."""

    code: str
    """That of the finding."""
    queue: str = ""
    kind: str = ""
    host: str = ""
    """Not the daemon, whose name changes with each restart."""
    count: int = 0
    """How many tasks have the problem; 0 if they were not counted."""
    is_estimate: bool = False
    exception: str = ""
    """The most frequent type of the tasks' exceptions, if that is known."""
    sample: str = ""
    """The id of one of the tasks. No message shows it: a producer may have chosen it."""

    @property
    def name(self) -> tuple[str, ...]:
        """Identifies the problem from one pass to the next."""
        return _SAME_AS.get(self.code, self.code), self.queue, self.kind, self.host


Sighting = tuple[Alert, float]
"""A problem, and when it was seen."""


@dataclass(slots=True)
class Entry:
    """A problem that a pass has found."""

    alert: Alert
    at: float
    """When its ``news`` arose; without news, when it was first seen."""
    news: News | None = None
    """The last thing that was to be said of it; None until it has been seen twice."""
    count: int = 0
    """Its count at that time."""
    missed: int = 0
    """How many passes in a row have not found it."""
    untold: list[int] = field(default_factory=list)
    """The positions of the URLs that have not accepted the news yet."""


@dataclass(slots=True)
class Ledger:
    """The current problems, and the ended problems of which a URL has yet to be told."""

    entries: list[Entry] = field(default_factory=list)

    def advance(self, sightings: Iterable[Sighting], now: float, urls: int, *, is_partial: bool) -> None:
        """Takes in the result of a pass.

        Args:
            urls: how many there are.
            is_partial: a part of Redis could not be read, so the absence of a problem proves nothing.
        """
        found = {alert.name: (alert, at) for alert, at in sightings}
        kept = []
        for entry in self.entries:
            sighting = found.pop(entry.alert.name, None)
            if sighting is not None and entry.news == "Ended":
                entry = Entry(*sighting)
            news = _news_of_absent(entry, is_partial) if sighting is None else _news(entry, *sighting)
            if news:
                entry.news, entry.at, entry.count, entry.untold = news, now, entry.alert.count, [*range(urls)]
            entry.untold = [url for url in entry.untold if url < urls]
            if sighting is not None or _is_still_needed(entry, now):
                kept.append(entry)
        self.entries = kept + [Entry(*sighting) for sighting in found.values()]

    def news_for(self, url: int) -> list[Entry]:
        """What the URL at this position has yet to be told."""
        return [entry for entry in self.entries if url in entry.untold]

    def note_told(self, urls: Collection[int]) -> None:
        """These URLs have accepted all their news."""
        for entry in self.entries:
            entry.untold = [url for url in entry.untold if url not in urls]

    @property
    def untold(self) -> set[int]:
        """The positions of the URLs that have news."""
        return {url for entry in self.entries for url in entry.untold}


def _news(entry: Entry, alert: Alert, seen_at: float) -> News | None:
    entry.alert, entry.missed = alert, 0
    if entry.news is None:  # much of what a single look finds, as during a reload, resolves by itself
        return "New" if seen_at != entry.at else None
    has_grown = alert.count >= _GROWTH * entry.count > 0
    return "Still" if has_grown or seen_at - entry.at >= _REPEAT_S else None


def _news_of_absent(entry: Entry, is_partial: bool) -> News | None:
    if is_partial or entry.news in (None, "Ended"):
        return None
    entry.missed += 1
    return "Ended" if entry.missed >= ENDED_AFTER else None


def _is_still_needed(absent: Entry, now: float) -> bool:
    if absent.news == "Ended":  # a URL may be broken for good
        return bool(absent.untold) and now - absent.at < _REPEAT_S
    return absent.news is not None
