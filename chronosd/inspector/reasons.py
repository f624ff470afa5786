"""Groups dead letters by reason: their kind, and the pattern of their error.

A *pattern* is the words of an error, with *gaps* where similar errors differ. A word with a digit is an
*identifier*, such as an id, a time or an address, and never distinguishes errors. The exception is an HTTP
status: 503 calls for a retry, 401 for new credentials and 410 for deleting the task.

Two errors of one kind have the same *reason* if they begin with the same word (the type of the exception),
have equally many words and the same HTTP status, and at least 60 % of the words are alike. Applications
therefore need not describe their errors. A *cause* is the same pattern across kinds and queues: one outage
has many reasons.

Each reason and cause has a short *name*, a digest of its pattern, against which any error can be tested.
Nothing is stored in Redis, and the names stay valid after tasks have been run again.
"""

from __future__ import annotations

import hashlib
import math
import re
import time
from bisect import bisect_left, insort
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from itertools import islice
from typing import TypeVar

from chronosd.broker.admin.facts import ListedTask, describe_briefly
from chronosd.broker.admin.inspect import read_page
from chronosd.broker.commands import Operation, redis_command, send, send_all
from chronosd.broker.keys import QueueKeys
from chronosd.broker.tasks.cancel import CANCELLED, Decision
from chronosd.broker.tasks.finish import EXPIRED, failure_before_expiry
from chronosd.broker.workflows.decisions import is_in_child, with_decisions
from chronosd.config.command_line import command
from chronosd.errors import InvalidTask
from chronosd.task import State
from chronosd.wording import shortened

T = TypeVar("T")

Words = Sequence[str | None]
"""An error message split into words, with None for each word that differs among similar errors."""

_ANY_KIND = "\n"
"""The placeholder for the kind in `ErrorPattern.name`, if the name is to match tasks of every kind."""

_MAX_VARYING = 0.4
"""The share of the words in which errors of one reason may differ, apart from identifiers."""

_MAX_WORDS = 40
_MAX_CHARACTERS = 1000
_MAX_COMPARED = 50
_AGREEING = 0.75
"""The share of words that must be equal for errors of different kinds or queues to have one cause.

It is higher than for the errors of one reason, because unrelated handlers raise similar errors.
"""

_DIGIT = re.compile(r"\d")
_THREE_DIGITS = re.compile(r"(?<![\w./#-])[3-5]\d\d(?![\w/-]|[.:,]\d| ?(?:ms|s|sec\w*|bytes|rows|items)\b)")
_BEFORE_STATUS = re.compile(
    r"(?:\bhttps?(?:/[\d.]+)?|status|code|error|exception|response|occurred|unexpected|returned|received|got"
    r"|\b(?:responded|replied|answered|failed)(?: with)?|\bsa(?:id|ys))[\s:=(\[<'\"]*$",
    re.IGNORECASE,
)
_ONLY_TYPE = re.compile(r"\S+: \W*")
_TYPE_OF_HTTP = re.compile("http|status|response|api|request|client|server", re.IGNORECASE)
_AFTER_ANY_STATUS = ("client error", "server error", "message=")
_PHRASES = {str(status.value): status.phrase.lower() for status in HTTPStatus}

NEWEST = 20_000
"""How many of the newest dead letters are read."""
PAGE = 100

_MAX_REASONS = 50
"""The most reasons of one kind in one queue; further errors are counted together."""

_MAX_DIFFERENT = 20
"""The most distinct values to count for one varying word of an error, such as a host name.

Further values share one count.
"""
SAMPLES = 5
_MAX_ARGS = 200

_CHILDREN_S = 60.0
"""How long a `Reasons` may be reused after it has read a failed child.

The child's decision changes if its parent handles the failure later.
"""

_NAME = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{1,10})?")


@dataclass(frozen=True, slots=True)
class ErrorPattern:
    """What similar errors have in common."""

    words: tuple[str | None, ...]
    """The words of the errors, with None for each word in which they differ."""
    statuses: tuple[tuple[int, str], ...] = ()
    """The HTTP statuses in the errors, as pairs of a word's position and the status."""
    varying: frozenset[int] = frozenset()
    """The indexes of the words that differ among the errors, ignoring words with digits, such as ids."""

    @classmethod
    def of(cls, error: str) -> ErrorPattern:
        """The pattern of the first line of one error."""
        line = (error.strip() or "no error recorded").partition("\n")[0]
        words = line[:_MAX_CHARACTERS].split()[:_MAX_WORDS]
        return cls(tuple(words), _statuses(" ".join(words)))

    @property
    def shape(self) -> tuple[object, ...]:
        """The number of words, the exception type and the HTTP statuses, which similar errors must share."""
        return len(self.words), *_without_identifiers(self.words[:1]), self.statuses

    @property
    def text(self) -> str:
        """The error, with ``…`` in place of the words that differ."""
        shown = ["…" if word is None else word for word in self._with_statuses()]
        return " ".join(word for i, word in enumerate(shown) if word != "…" or shown[i - 1 : i] != ["…"])

    @property
    def is_specific(self) -> bool:
        """Whether the pattern is narrow enough that its `name` selects every error that it covers."""
        # `has_name` rejects an error if too many of its words, identifiers aside, fall into gaps.
        return len(self.varying) <= _MAX_VARYING * len(self.words)

    def name(self, kind: str = _ANY_KIND) -> str:
        """Returns the short name with which an operator selects the tasks that have this error pattern.

        The name selects tasks of ``kind``, or by default of any kind.
        """
        # The name is a digest of the kind and the words, followed by a bit mask of the gaps.
        text = "\0".join([kind, *(word or "" for word in self._with_statuses())])
        digest = hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()[:8]
        gaps = sum(1 << position for position, word in enumerate(self.words) if word is None)
        return f"{digest}-{gaps:x}" if gaps else digest

    def has_name(self, name: str, kind: str) -> bool:
        """Whether ``--reason NAME`` selects a task that has this error and the kind ``kind``."""
        gaps = int(name.partition("-")[2] or "0", 16)
        words = tuple(None if gaps >> position & 1 else word for position, word in enumerate(self.words))
        if len(_text_in_gaps(self.words, words)) > _MAX_VARYING * len(words):
            return False  # "KeyError: …" stands for numbers, and must not select "KeyError: 'price'"
        masked = replace(self, words=words)
        return name in (masked.name(kind), masked.name())

    def joined(self, other: ErrorPattern) -> ErrorPattern:
        """Returns the pattern that covers this one and ``other``, which must have the same `shape`."""
        words = tuple(a if a == b else None for a, b in zip(self.words, other.words, strict=True))
        gaps = _text_in_gaps(self.words, words) | _text_in_gaps(other.words, words)
        return replace(self, words=words, varying=self.varying | other.varying | gaps)

    def _with_statuses(self) -> list[str | None]:
        """Returns ``words``, with text such as ``…503…`` for each varying word that has an HTTP status.

        For example, ``status=503,id=17`` varies between errors, but its status must still be shown.
        """
        statuses = dict(self.statuses)
        return [
            f"…{statuses[position]}…" if word is None and position in statuses else word
            for position, word in enumerate(self.words)
        ]


def _without_identifiers(words: Words) -> list[str | None]:
    """Returns an error's words, with None in place of each word that contains a digit, such as an id."""
    return [None if word is None or _DIGIT.search(word) else word for word in words]


def _text_in_gaps(words: Words, shared: Words) -> set[int]:
    """Returns the indexes at which an error differs from similar ones, ignoring words with digits.

    ``words`` are the error's words. ``shared`` are the words of all these errors, with None where they
    differ.
    """
    pairs = enumerate(zip(words, shared, strict=True))
    return {position for position, (word, kept) in pairs if kept is None and word and not _DIGIT.search(word)}


def by_cause(items: Iterable[tuple[ErrorPattern, T]]) -> list[tuple[ErrorPattern, list[T]]]:
    """Groups items with similar patterns; returns each group with the pattern that covers it.

    An item is compared with the first item of each group, so pass the most frequent errors first.
    """
    groups: list[tuple[ErrorPattern, list[T]]] = []
    leaders: dict[tuple[object, ...], dict[Words, int]] = {}
    for pattern, item in items:
        words, known = tuple(_without_identifiers(pattern.words)), leaders.setdefault(pattern.shape, {})
        similar = (index for leader, index in islice(known.items(), _MAX_COMPARED) if _agree(leader, words))
        for index in [known[words]] if words in known else similar:
            covering, members = groups[index]
            if (joined := covering.joined(pattern)).is_specific:
                members.append(item)
                groups[index] = joined, members
                break
        else:
            known[words] = len(groups)
            groups.append((pattern, [item]))
    return groups


def _agree(first: Words, second: Words) -> bool:
    pairs = [(a, b) for a, b in zip(first, second, strict=True) if a is not None or b is not None]
    return sum(a == b for a, b in pairs) >= _AGREEING * len(pairs)


def _statuses(line: str) -> tuple[tuple[int, str], ...]:
    return tuple(
        (line.count(" ", 0, found.start()), found[0])
        for found in _THREE_DIGITS.finditer(line)
        if _is_status(found[0], line[: found.start()], line[found.end() :].lstrip(" :,-'\"()[]"))
    )


def _is_status(number: str, before: str, after: str) -> bool:
    """Whether a three-digit number is an HTTP status, judging by the text around it.

    For example, ``HTTP 410`` and ``410 Gone`` contain a status, but ``order 410`` does not.
    """
    if after.lower().startswith((_PHRASES.get(number, "\n"), *_AFTER_ANY_STATUS)):
        return True
    if _ONLY_TYPE.fullmatch(before):  # "KeyError: 410" names a key
        return bool(_TYPE_OF_HTTP.search(before)) or after[:1].isupper()
    return bool(_BEFORE_STATUS.search(before[-40:]))


NO_FAILURES = (ErrorPattern.of(CANCELLED), ErrorPattern.of(EXPIRED))
"""The patterns of tasks that were cancelled, or expired without a failure. No other task has them."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One of the newest dead letters of a reason."""

    id: str
    args: str
    """The beginning of its arguments as JSON."""
    at: float
    """When it was archived, in unix seconds."""
    queue: str = ""
    decision: Decision | None = None


@dataclass(slots=True)
class Reason:
    """Dead letters of one queue and kind that have failed in the same way."""

    queue: str
    kind: str
    words: list[str | None] = field(repr=False)
    """The words of the error messages, with None for each word that differs among them.

    Empty for the catch-all "other errors", which is used once a kind has fifty reasons.
    """
    fixed: list[str | None] = field(repr=False)
    """The words of the errors, with None for each word that varies or contains a digit, such as an id."""
    times: list[float] = field(default_factory=list, repr=False)
    """When each of the tasks was archived, in unix seconds; the newest last."""
    samples: deque[Sample] = field(default_factory=lambda: deque(maxlen=SAMPLES), repr=False)
    """The five newest dead letters; the newest last."""
    differences: dict[int, Counter[str]] = field(default_factory=dict, repr=False)
    """A counter of the words found at each index where the error messages differ, keyed by index.

    After twenty distinct words, further words are counted under the empty string.
    """
    statuses: tuple[tuple[int, str], ...] = field(default=(), repr=False)
    """The HTTP statuses in the error, as pairs of a word's position and the status."""
    varying: set[int] = field(default_factory=set, repr=False)
    """The indexes of the words that differ among the errors, ignoring words with digits, such as ids."""
    failure_times: list[float] = field(default_factory=list, repr=False)
    """The times at which the dead letters without a decision were archived."""
    compensated_times: list[float] = field(default_factory=list, repr=False)
    """The times at which the dead letters with the decision ``compensated`` were archived.

    These tasks have undone their work after a failure, and are still reported as failures.
    """

    @property
    def decisions(self) -> int:
        """How many of the dead letters have a decision, so that bulk reruns leave them out by default."""
        return self.count - len(self.failure_times)

    @property
    def pattern(self) -> ErrorPattern:
        """What its errors have in common."""
        return ErrorPattern(tuple(self.words), self.statuses, frozenset(self.varying))

    @property
    def name(self) -> str:
        """The name to pass to `Inspector.run_all` as ``reason``; empty for "other errors"."""
        return self.pattern.name(self.kind) if self.words else ""

    @property
    def sample(self) -> str:
        """The id of the newest dead letter."""
        return self.samples[-1].id if self.samples else ""

    @property
    def error(self) -> str:
        """The error, with ``…`` in place of what differs."""
        return self.pattern.text if self.words else "(other errors)"

    @property
    def count(self) -> int:
        """The number of dead letters."""
        return len(self.times)

    def add(self, task: ListedTask, words: Words) -> None:
        """Counts a dead letter, and keeps it as a sample if it is the newest so far."""
        for position, counts in self.differences.items():
            word = words[position] or ""
            counts[word if word in counts or len(counts) < _MAX_DIFFERENT else ""] += 1
        at = task.at or 0.0
        insort(self.times, at)
        if task.decision is None:
            insort(self.failure_times, at)
        elif task.decision == "compensated":
            insort(self.compensated_times, at)
        if at == self.times[-1]:
            args = shortened(task.args_text, _MAX_ARGS)
            self.samples.append(Sample(task.id, args, at, task.queue, task.decision))

    def widen(self, shared: list[str | None]) -> None:
        """Generalizes the pattern to cover a new error.

        ``shared`` is the new value of ``words``: the words that all errors share, with None where they
        differ.
        """
        for position, (old, new) in enumerate(zip(self.words, shared, strict=True)):
            if old is not None and new is None:
                self.differences[position] = Counter({old: self.count})
        self.words, self.fixed = shared, _without_identifiers(shared)

    def count_since(self, instant: float) -> int:
        """Returns how many of the tasks were archived at this unix time or later."""
        return len(self.times) - bisect_left(self.times, instant)


@dataclass(frozen=True, slots=True)
class Cause:
    """Dead letters that have failed with a similar error, across kinds and queues."""

    pattern: ErrorPattern
    reasons: tuple[Reason, ...]
    """The reasons that have this cause, the most frequent first."""

    @property
    def name(self) -> str:
        """The name to pass to `Inspector.run_all` as ``reason``, in any queue; empty for "other errors"."""
        return self.pattern.name() if self.pattern.words else ""

    @property
    def error(self) -> str:
        """The error, with ``…`` in place of what differs."""
        return self.pattern.text or self.reasons[0].error

    @property
    def count(self) -> int:
        """The number of dead letters."""
        return sum(reason.count for reason in self.reasons)

    @property
    def decisions(self) -> int:
        """How many of the dead letters have a decision, so that bulk reruns leave them out by default."""
        return sum(reason.decisions for reason in self.reasons)


def causes_of(reasons: Iterable[Reason]) -> list[Cause]:
    """Groups reasons with similar errors across kinds and queues; the most frequent cause comes first."""
    groups = by_cause(
        (reason.pattern, reason) for reason in sorted(reasons, key=lambda reason: -reason.count)
    )
    return sorted((Cause(pattern, tuple(some)) for pattern, some in groups), key=lambda cause: -cause.count)


class Reasons:
    """A queue's dead letters, grouped by kind and error. `Inspector.read_reasons` fills it page by page.

    Args:
        queue: the name of the queue.
        since: read only tasks archived at this unix time or later.
        newest: read at most this many of the newest dead letters.
        into: count the dead letters in this other object instead, together with those of other queues.
    """

    def __init__(
        self, queue: str, *, since: float | None = None, newest: int = NEWEST, into: Reasons | None = None
    ) -> None:
        self.queue = queue
        self.newest = newest
        self.seen = 0
        """How many dead letters have been read."""
        self.total = 0
        """How many dead letters the queue had when the latest page was read."""
        self.unread = 0
        """How many dead letters in the requested period were skipped, because of the limit ``newest``."""
        self._since = since
        self._outdated_at = math.inf
        self._into = into
        self._last: tuple[float, int] | None = None
        """The archiving time of the last dead letter read, and how many with that time have been read."""
        self._found: defaultdict[tuple[object, ...], list[Reason]] = defaultdict(list)
        """The reasons, keyed by what their errors must share: the kind, and `ErrorPattern.shape`."""
        self._counts: defaultdict[str, int] = defaultdict(int)

    @property
    def is_outdated(self) -> bool:
        """Whether the dead letters must be read again, because a child's ``decision`` may have changed.

        It changes when the parent handles the child's failure.
        """
        return time.monotonic() > self._outdated_at

    @property
    def all(self) -> list[Reason]:
        """All reasons, the one with the most tasks first."""
        return sorted(
            (reason for some in self._found.values() for reason in some), key=lambda reason: -reason.count
        )

    def add(self, task: ListedTask) -> None:
        """Counts a dead letter. Older ones must be added before newer ones."""
        at = task.at or 0.0
        pattern = pattern_of(task)
        (self._into or self)._reason(task.kind, pattern).add(task, pattern.words)
        self.seen += 1
        if is_in_child(task.id):
            self._outdated_at = min(self._outdated_at, time.monotonic() + _CHILDREN_S)
        self._last = (at, self._last[1] + 1 if self._last and self._last[0] == at else 1)

    def _reason(self, kind: str, pattern: ErrorPattern) -> Reason:
        words, fixed = list(pattern.words), _without_identifiers(pattern.words)
        alike = self._found[kind, *pattern.shape]
        for reason in alike:
            shared = [a if a == b else None for a, b in zip(reason.words, words, strict=True)]
            varying = reason.varying | _text_in_gaps(reason.words, shared) | _text_in_gaps(words, shared)
            if len(varying) <= _MAX_VARYING * len(words):
                reason.varying = varying
                if shared != reason.words:
                    reason.widen(shared)
                return reason
        if self._counts[kind] >= _MAX_REASONS and pattern not in NO_FAILURES:
            alike, words, fixed = self._found[kind, 0], [], []
            if alike:
                return alike[0]
        self._counts[kind] += 1
        alike.append(Reason(self.queue, kind, words, fixed, statuses=pattern.statuses if words else ()))
        return alike[-1]

    def read_page(self, queue: QueueKeys) -> Operation[bool]:
        """Reads the next dead letters; returns whether there may be more. Raises BrokerError."""
        at, known = self._last or (self._since or float("-inf"), 0)
        self.total, before, until = yield from send_all(
            [
                redis_command("ZCARD", queue.archived, parse=int),
                redis_command("ZCOUNT", queue.archived, "-inf", f"({at!r}", parse=int),
                redis_command("ZCOUNT", queue.archived, "-inf", f"{at!r}", parse=int),
            ]
        )
        start = min(before + known, until)  # tasks of that instant may have been rerun meanwhile
        if self._last is None:
            start = max(before, self.total - self.newest)
            self.unread = start - before
        if start >= self.total:
            return False
        rows = (yield from send(read_page(queue, State.ARCHIVED, str(start), PAGE, brief=True))).rows
        tasks = []
        for task, msg, size in rows:
            tasks.append((yield from describe_briefly(queue, task, msg, size)))
        for task in (yield from with_decisions(queue, tasks)):
            self.add(task)
        return len(rows) == PAGE


def share_out(archived: Mapping[str, int]) -> dict[str, int]:
    """Divides the limit `NEWEST` among queues, given the number of dead letters in each.

    Returns how many of the newest to read per queue. What a small queue does not need goes to the others.
    """
    left, shares = NEWEST, {}
    for index, queue in enumerate(sorted(archived, key=lambda name: archived[name])):
        share = left // (len(archived) - index)
        shares[queue] = NEWEST if archived[queue] <= share else share  # all of them
        left -= min(archived[queue], share)
    return shares


def check_reason(name: str) -> None:
    """Raises InvalidTask if no reason can have this name."""
    if not _NAME.fullmatch(name):
        raise InvalidTask(f"reason must be a name printed by `{command('task errors')}` (got {name!r})")


def facts_of(reason: Reason) -> dict[str, object]:
    """Returns the fields of a reason in the commands' JSON output, for dead letters and retries alike."""
    return {
        "queue": reason.queue,
        "kind": reason.kind,
        "error": reason.error,
        "reason": reason.name,
        "count": reason.count,
        "sample": reason.sample,
    }


def is_failing(task: ListedTask) -> bool:
    """Whether an unfinished task has used a retry, and does not merely wait."""
    return task.retried > 0 and bool(task.last_err) and not task.is_sleeping


def has_reason(task: ListedTask, name: str) -> bool:
    """Whether a task's error matches the reason or cause that ``chronosd task errors`` calls ``name``."""
    return not task.is_sleeping and pattern_of(task).has_name(name, task.kind)


def pattern_of(task: ListedTask) -> ErrorPattern:
    """Returns the pattern of a task's last error.

    If the task has failed and then expired, the failure's error is used.
    """
    error = task.error  # only chronosd writes this field, while ``last_err`` is any text of a handler
    if error == EXPIRED and failure_before_expiry(task.last_err, task.retried, task.unknown_since):
        error = ""
    if error:
        return ErrorPattern.of(error)
    pattern = ErrorPattern.of(task.last_err or task.problem)
    return ErrorPattern.of(f"failed: {pattern.text}") if pattern in NO_FAILURES else pattern
