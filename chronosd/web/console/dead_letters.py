"""Immutable snapshots of the dead letters' groups, which pages can render while a thread reads newer ones.

A *reason* groups the dead letters with the same queue, kind and error pattern. A *cause* groups those with
the same error pattern, across queues and kinds.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import blake2b

from chronosd.inspector.inspector import Inspector, Reason, Reasons
from chronosd.inspector.operations import read_newest_dead_letters
from chronosd.inspector.reasons import SAMPLES, Cause, ErrorPattern, Sample, causes_of
from chronosd.inspector.selection import Selection


@dataclass(frozen=True, slots=True)
class DeadLetterGroup:
    """The dead letters of one reason or cause, as they were when they were read."""

    key: str
    """The group's id in the page, which stays the same when new dead letters change its error pattern."""
    queues: tuple[str, ...]
    kinds: tuple[str, ...]
    reason: str
    """The value for ``reason`` in `Inspector.run_all` that selects the group; empty for "other errors"."""
    pattern: ErrorPattern
    times: tuple[float, ...]
    """When each dead letter was archived, in unix seconds, in ascending order."""
    samples: tuple[Sample, ...] = ()
    """A few of the group's dead letters, the newest first."""
    differences: tuple[tuple[tuple[str, int], ...], ...] = ()
    """The (word, count) pairs for each word that differs among the group's error messages."""
    by_kind: tuple[tuple[str, int], ...] = ()
    """The (kind, count) pairs of the dead letters, highest first; empty for a group of one reason."""
    by_queue: tuple[tuple[str, int], ...] = ()
    """The (queue, count) pairs of the dead letters, highest first; empty for a group of one reason."""
    unread_until: float = 0.0
    """The unix time before which the queue's dead letters were left unread; 0 if all were read.

    It is also 0 for a group of several reasons.
    """
    failure_times: tuple[float, ...] = ()
    """When each plain failure was archived. Bulk reruns leave out the other dead letters."""
    compensated_times: tuple[float, ...] = ()
    """The times at which the dead letters with the decision ``compensated`` were archived.

    These tasks have undone their work after a failure, and count as failures in `reported_since`.
    """

    @property
    def count(self) -> int:
        """The number of dead letters in the group."""
        return len(self.times)

    @property
    def decisions(self) -> int:
        """The number of dead letters that have a decision. Bulk reruns leave them out."""
        return len(self.times) - len(self.failure_times)

    @property
    def failure_samples(self) -> list[Sample]:
        """The ``samples`` that have no decision."""
        return [sample for sample in self.samples if sample.decision is None]

    @property
    def error(self) -> str:
        """The error, with ``…`` in place of what differs."""
        return self.pattern.text or "(other errors)"

    @property
    def scope(self) -> dict[str, str]:
        """The form fields that select this group's dead letters for a bulk action."""
        where = {"queue": self.queues[0]} if len(self.queues) == 1 else {"all_queues": "yes"}
        return {**where, "reason": self.reason}

    def reported_since(self, instant: float) -> list[float]:
        """Returns the archiving times since ``instant`` of the dead letters that count as failures."""
        parts = (self.failure_times, self.compensated_times)
        return [at for times in parts for at in times[bisect_left(times, instant) :]]


@dataclass(frozen=True, slots=True)
class DeadLetters:
    """The newest dead letters of all queues, grouped by error, and how many of them were read."""

    groups: tuple[DeadLetterGroup, ...]
    """One group for each reason (queue, kind and error), the largest first."""
    causes: tuple[DeadLetterGroup, ...]
    """One group for each cause (the error alone), the largest first."""
    seen: int
    total: int
    until: float
    """When the dead letters were read, by the server's clock. Later dead letters are not included."""
    _read: dict[str, Reasons] = field(repr=False)

    def group_of(self, selection: Selection) -> DeadLetterGroup | None:
        """Returns the group that a form's selection refers to, or None if no group matches."""
        for group in (*self.causes, *self.groups):
            if group.reason == selection.reason and selection.queues in (None, group.queues):
                return group
        return None


def read_dead_letters(inspector: Inspector, previous: DeadLetters | None) -> DeadLetters:
    """Reads and groups the newest dead letters of all queues. With ``previous``, reads only the new ones."""
    until = inspector.server_time()
    known = None if previous is None else previous._read
    read = read_newest_dead_letters(inspector, inspector.queue_names(), previous=known)
    alike: Counter[str] = Counter()
    reasons: list[Reason] = []
    groups: dict[int, DeadLetterGroup] = {}  # by the identity of the reason
    for part in read.values():
        oldest_first = sorted(part.all, key=lambda reason: reason.times[0])
        unread_until = oldest_first[0].times[0] if part.unread and oldest_first else 0.0
        reasons += [reason for reason in oldest_first if reason.name]
        groups |= {id(reason): _of_reason(reason, unread_until, alike) for reason in oldest_first}
    causes = [group for group in groups.values() if not group.reason]  # "other errors" have no common cause
    for cause in causes_of(reasons):
        causes.append(groups[id(cause.reasons[0])] if len(cause.reasons) == 1 else _of_cause(cause, alike))
    return DeadLetters(
        tuple(sorted(groups.values(), key=lambda group: -group.count)),
        tuple(sorted(causes, key=lambda group: -group.count)),
        sum(part.seen for part in read.values()),
        sum(part.total for part in read.values()),
        until,
        read,
    )


def _of_reason(reason: Reason, unread_until: float, alike: Counter[str]) -> DeadLetterGroup:
    return DeadLetterGroup(
        _key(f"{reason.queue} {reason.kind} {reason.pattern.shape}", alike),
        (reason.queue,),
        (reason.kind,),
        reason.name,
        reason.pattern,
        tuple(reason.times),
        tuple(reversed(reason.samples)),
        tuple(_most(counts.most_common()) for _, counts in sorted(reason.differences.items())),
        unread_until=unread_until,
        failure_times=tuple(reason.failure_times),
        compensated_times=tuple(reason.compensated_times),
    )


def _of_cause(cause: Cause, alike: Counter[str]) -> DeadLetterGroup:
    samples = [sample for reason in cause.reasons for sample in reversed(reason.samples)]
    kinds: Counter[str] = Counter()
    queues: Counter[str] = Counter()
    for reason in cause.reasons:
        kinds[reason.kind] += reason.count
        queues[reason.queue] += reason.count
    return DeadLetterGroup(
        _key(str(cause.pattern.shape), alike),
        tuple(queues),
        tuple(kinds),
        cause.name,
        cause.pattern,
        tuple(sorted(at for reason in cause.reasons for at in reason.times)),
        tuple(sorted(samples, key=lambda sample: -sample.at)[:SAMPLES]),
        by_kind=tuple(kinds.most_common()),
        by_queue=tuple(queues.most_common()),
        failure_times=tuple(sorted(at for reason in cause.reasons for at in reason.failure_times)),
        compensated_times=tuple(sorted(at for reason in cause.reasons for at in reason.compensated_times)),
    )


def _key(shape: str, alike: Counter[str]) -> str:
    """Returns an id for a group of dead letters, which does not change when the group grows.

    ``shape`` is the group's constant part, such as its kind and exception type. ``alike`` counts the groups
    of each shape, which keeps their ids distinct. This call updates it.
    """
    alike[shape] += 1
    return blake2b(f"{shape} {alike[shape]}".encode("utf-8", "replace"), digest_size=6).hexdigest()


def _most(counts: Iterable[tuple[str, int]]) -> tuple[tuple[str, int], ...]:
    """Prepares the (value, count) pairs of one varying word in an error message for display.

    The value "" stands for all values that were not counted separately. It becomes "others", and comes last.
    """
    return tuple(
        sorted(((word or "others", count) for word, count in counts), key=lambda pair: pair[0] == "others")
    )
