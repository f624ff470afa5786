"""Decides which problems have begun, grown or ended, and when each URL is told.

It does no I/O. Instants are unix seconds. Version 1.2 reads and rewrites a stored ledger, so every field that
it does not know has a default.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from chronosd.codes import row_of

ENDED_AFTER = 3
"""A problem has ended if so many passes in a row have not found it."""
_REPEAT_S = 86_400.0
_GROWTH = 10
"""A reported problem hides further failures of its kind, so it is repeated after this growth."""
_RETURNS, _CALM_S = 2, 8 * 3600.0
"""A problem is recurring once it has returned so often, each time within this period of its end. It then ends
only after it has been absent for the period. At any steady rhythm, that makes at most six messages a day."""
_LASTING_S, _LASTING_FACTOR = 3600.0, 3
"""A recurring problem is repeated once it lasts this long, and so many times its longest occurrence."""
_RETRY_S, _RETRY_SHARE = 60.0, 0.9
"""The wait before news is sent again is this share of its age, which counts as a minute at least. That makes
at most 14 attempts a day. A URL may report a failure although some of its recipients have the message."""
_MAX_GENERAL = 40
"""The supervisor keeps these problems between passes, and reads them from a pipe with room for 64 KB."""

News = Literal["New", "Still", "Ended"]


@dataclass(frozen=True, slots=True)
class Alert:
    """A problem, without an error's text, an argument or a key."""

    code: str
    """The finding's code."""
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
    pool: str = ""
    detail: str = ""
    """A further fact, such as a backlog's main kind. Its change is no new problem."""
    total: int = 0
    """The size of the set in which the tasks were counted."""
    read: int = 0
    """How many tasks of that set were read."""

    @property
    def subject(self) -> tuple[str, ...]:
        """What has the problem. A part is empty if the problem is not limited to one."""
        return self.queue, self.kind, self.host, self.pool

    @property
    def name(self) -> tuple[str, ...]:
        """Identifies the problem from one pass to the next."""
        return row_of(self.code).same_as or self.code, *self.subject

    def can_become(self, other: Alert) -> bool:
        """Whether the other problem may be a later form of this one."""
        if other.code == "data-lost":
            return bool(self.queue)
        family = row_of(self.code).family
        is_related = self.code == other.code or (family is not None and family is row_of(other.code).family)
        parts = zip(self.subject, other.subject, strict=True)
        return is_related and all(own == its or not (own and its) for own, its in parts)


class Sighting(NamedTuple):
    """A problem that a pass has found."""

    alert: Alert
    at: float
    delay_s: float = 0.0
    """For how long passes must find it before it is reported. If infinite, it only keeps a problem open."""
    is_certain: bool = False
    """Whether it needs no second check."""


@dataclass(slots=True)
class Entry:
    """What is known and has been said of one problem."""

    alert: Alert
    at: float
    """When its ``news`` arose; without news, when it was first seen."""
    news: News | None = None
    """The last thing that was to be said of it; None until it is reported."""
    count: int = 0
    """Its count at that time; an estimate, if it had outgrown the sample."""
    missed: int = 0
    """How many passes in a row have not found it."""
    untold: list[int] = field(default_factory=list)
    """The positions of the URLs that have not accepted the news yet."""
    total: int = 0
    """Its `Alert.total` when the news arose."""
    first_seen_at: float = 0.0
    """When its latest occurrence began."""
    last_seen_at: float = 0.0
    returns: int = 0
    """How many times in a row it has begun again soon after its end."""
    retry_at: float = 0.0
    """When the news is next sent to the URLs that have not accepted it."""
    longest_s: float = 0.0
    """The length of its longest earlier occurrence, since it became recurring."""

    @property
    def is_open(self) -> bool:
        """Whether the problem has been reported, and has not ended."""
        return self.news in ("New", "Still")

    @property
    def is_recurring(self) -> bool:
        """Whether it has returned so often that it stays open between its occurrences."""
        return self.returns >= _RETURNS

    @property
    def has_become_lasting(self) -> bool:
        """Whether a recurring problem has returned without news, and now stays unusually long."""
        usual_s = max(_LASTING_S, _LASTING_FACTOR * self.longest_s)
        is_untold = self.is_recurring and self.at < self.first_seen_at
        return is_untold and self.last_seen_at - self.first_seen_at >= usual_s

    @property
    def estimate(self) -> int:
        """How many tasks have the problem. Beyond the sample, it has its share of the set's growth."""
        alert = self.alert
        if alert.total <= alert.read or not alert.read or not self.is_open:
            return alert.count
        share = min(alert.count / alert.read, 1.0)
        return max(alert.count, round(self.count + share * (alert.total - self.total)))

    def is_due(self, now: float) -> bool:
        """Whether its news may be sent now to the URLs that have not accepted it."""
        return not self.at <= now < self.retry_at  # the clock may have been set back


@dataclass(frozen=True, slots=True)
class Ending:
    """A problem that has ended recently."""

    name: tuple[str, ...]
    """Its `Alert.name`: the code, the queue, and the rest of its subject."""
    at: float
    returns: int


@dataclass(slots=True)
class Ledger:
    """The current problems, and the ended problems of which a URL has yet to be told."""

    entries: list[Entry] = field(default_factory=list)
    endings: list[Ending] = field(default_factory=list)

    def advance(self, sightings: Iterable[Sighting], now: float, urls: int, *, is_partial: bool) -> None:
        """Takes in the result of a pass.

        Args:
            urls: how many there are.
            is_partial: a part of Redis could not be read, so the absence of a problem proves nothing.
        """
        found = {sighting.alert.name: sighting for sighting in sightings}
        self.endings = [ending for ending in self.endings if now - ending.at < _CALM_S]
        entries = {entry.alert.name: entry for entry in self.entries}
        for name, sighting in found.items():
            if name not in entries or entries[name].news == "Ended":
                entries[name] = Entry(sighting.alert, sighting.at, first_seen_at=sighting.at)
            if news := _news(entries[name], sighting):
                self._announce(entries[name], news, now, urls)
        present = [entries[name] for name in found]
        for name, entry in entries.items():
            if name not in found and entry.is_open and not is_partial:
                self._note_absence(entry, present, now, urls)
            entry.untold = [url for url in entry.untold if url < urls]
        self.entries = [entry for name, entry in entries.items() if name in found or _is_needed(entry, now)]

    def _note_absence(self, entry: Entry, present: Collection[Entry], now: float, urls: int) -> None:
        """Ends a problem that stays absent: in silence, if it was an event or has only changed its form."""
        entry.missed += 1
        entry.last_seen_at = entry.last_seen_at or now  # version 1.2 does not store it
        if entry.missed < ENDED_AFTER or (entry.is_recurring and now - entry.last_seen_at < _CALM_S):
            return
        later_forms = [
            other
            for other in present
            if other.first_seen_at >= entry.last_seen_at and entry.alert.can_become(other.alert)
        ]
        if later_forms and not any(other.is_open for other in later_forms):
            return  # until the later form is reported, or is gone too
        is_event = row_of(entry.alert.code).is_event
        if is_event and entry.untold and now - entry.at < _REPEAT_S:
            return  # no "Ended" would tell those URLs of it
        self._announce(entry, "Ended", now, 0 if later_forms or is_event else urls)

    def _announce(self, entry: Entry, news: News, now: float, urls: int) -> None:
        name = entry.alert.name
        if news == "New":
            entry.returns = max((past.returns + 1 for past in self.endings if past.name == name), default=0)
        elif news == "Ended":
            self.endings.append(Ending(name, now, entry.returns))
        entry.count, entry.total = entry.estimate, entry.alert.total
        entry.news, entry.at, entry.untold, entry.retry_at = news, now, [*range(urls)], 0.0

    def forget(self, codes: Collection[str]) -> None:
        """Drops the problems with these codes, without any news."""
        self.entries = [entry for entry in self.entries if entry.alert.code not in codes]

    def without_queues(self) -> Ledger:
        """The problems of the server and the daemons, which outlast a loss of Redis's data."""
        entries = [entry for entry in self.entries if not entry.alert.queue]
        endings = [ending for ending in self.endings if not any(ending.name[1:2])]
        return Ledger(entries[:_MAX_GENERAL], endings[:_MAX_GENERAL])

    def due(self, now: float) -> dict[int, list[Entry]]:
        """The news to send now, by the position of the URL."""
        due: dict[int, list[Entry]] = {}
        for entry in self.entries:
            if entry.is_due(now):
                for url in entry.untold:
                    due.setdefault(url, []).append(entry)
        return due

    def note_sent(self, accepted: Collection[int], now: float) -> None:
        """Records that the `due` news was sent, and which URLs have accepted it."""
        for entry in self.entries:
            if entry.is_due(now):
                entry.untold = [url for url in entry.untold if url not in accepted]
                is_first = not entry.retry_at  # a single failure is often a hiccup
                entry.retry_at = now + (0.0 if is_first else _RETRY_SHARE * max(now - entry.at, _RETRY_S))
            elif any(url in accepted for url in entry.untold):
                entry.retry_at = now  # that URL works again

    @property
    def untold(self) -> set[int]:
        """The positions of the URLs that have news."""
        return {url for entry in self.entries for url in entry.untold}


def _news(entry: Entry, sighting: Sighting) -> News | None:
    """Updates the entry of a problem that was found, and returns what is to be said of it."""
    if entry.is_recurring and entry.missed >= ENDED_AFTER:
        entry.longest_s = max(entry.longest_s, entry.last_seen_at - entry.first_seen_at)
        entry.first_seen_at = sighting.at
    entry.alert, entry.missed, entry.last_seen_at = sighting.alert, 0, sighting.at
    if sighting.delay_s == math.inf:
        return None
    if entry.news is None:  # much of what a single pass finds, as during a reload, resolves by itself
        is_confirmed = sighting.is_certain or sighting.at != entry.at
        return "New" if is_confirmed and abs(sighting.at - entry.at) >= sighting.delay_s else None
    has_grown = entry.estimate >= _GROWTH * entry.count > 0
    return "Still" if has_grown or entry.has_become_lasting or sighting.at - entry.at >= _REPEAT_S else None


def _is_needed(absent: Entry, now: float) -> bool:
    if absent.news == "Ended":  # a URL may be broken for good
        return bool(absent.untold) and now - absent.at < _REPEAT_S
    return absent.is_open
