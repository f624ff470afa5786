"""What follows the end of a task: the next task of a chain, a report to its group.

The script that ends the task does it too. So a following task is never lost between two commands, and never
enqueued by a run that had lost its own task. lua/parts/follow.lua reads what is written here.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from chronosd.broker.keys import QueueKeys


@dataclass(frozen=True, slots=True)
class TaskAddress:
    """The queue and id of a following task."""

    queue: QueueKeys
    task_id: str
    delay_ms: int = 0

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        queue = self.queue
        return (
            queue.stream,
            queue.scheduled,
            queue.task_prefix,
            self.task_id,
            self.delay_ms,
            queue.namespace.queues,
            queue.name,
        )


@dataclass(frozen=True, slots=True)
class NextTask:
    """A task that is enqueued unless its id is in use."""

    address: TaskAddress
    msg: bytes
    """The encoded message."""

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        return ("task", *self.address.words, self.msg)


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """A group, and the callback that is enqueued when all its members have succeeded."""

    id: str
    size: int
    callback: TaskAddress
    kind: str
    """The callback's."""
    head: bytes
    """The callback's message up to where the results go in; empty if there is no callback."""
    tail: bytes
    payload: bytes = b""
    """The callback's arguments."""

    @property
    def members(self) -> str:
        """Key of the set of members that have not succeeded."""
        return self.callback.queue.group(self.id)

    @property
    def keys(self) -> tuple[str, str]:
        """That key, and the key of the hash of their results."""
        return self.members, self.callback.queue.group_results(self.id)

    @property
    def message(self) -> tuple[Any, ...]:
        """The callback as follow.lua takes it."""
        return (*self.callback.words, self.head, self.tail)


@dataclass(frozen=True, slots=True)
class MemberDone:
    """Reports that a member of a group has succeeded; the last one enqueues the group's callback."""

    group: GroupSpec
    member_id: str
    index: int
    result: bytes
    """Base64 of the result's JSON; empty for a member that returned nothing."""
    then: Sequence[NextTask] = ()
    """Enqueued if the callback is archived, because the results are too long together."""

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        group = self.group
        report = ("member", *group.keys, self.member_id, self.index, group.size, self.result)
        return (*report, *group.message, *follow_words(self.then))


@dataclass(frozen=True, slots=True)
class GroupBegins:
    """Begins a group in a chain: enqueues its members, unless they are there.

    The text that their messages share is sent once. With a long result or callback, whole messages would make
    a request that takes longer than a worker waits for its reply.
    """

    group: GroupSpec
    members: Sequence[tuple[TaskAddress, bytes]]
    """In order, each with its message up to the workflow fields; its task id is its member id."""
    before_index: bytes
    """The workflow fields up to the value of ``group_index``."""
    after_index: bytes

    @property
    def tasks(self) -> list[NextTask]:
        """The members with their whole messages."""
        return [
            NextTask(address, b"%b%b%d%b" % (own, self.before_index, index, self.after_index))
            for index, (address, own) in enumerate(self.members)
        ]

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        stage = ("stage", *self.group.keys, len(self.members), *self.group.message)
        each = [word for address, own in self.members for word in (*address.words, own)]
        return (*stage, self.before_index, self.after_index, *each)


@dataclass(frozen=True, slots=True)
class GroupWaits:
    """Makes a group wait longer for a member."""

    queue: QueueKeys
    """The callback's."""
    group_id: str
    seconds: int
    """At least this long from now."""

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        queue, group_id = self.queue, self.group_id
        return ("hold", queue.group(group_id), queue.group_results(group_id), self.seconds)


@dataclass(frozen=True, slots=True)
class GroupEnds:
    """Ends a group whose member was deleted: archives its callback, with the results so far."""

    group: GroupSpec
    member_id: str
    then: Sequence[NextTask] = ()
    """Enqueued if the group was open."""

    @property
    def words(self) -> tuple[Any, ...]:
        """As follow.lua takes it."""
        end = ("end", *self.group.keys, self.member_id, self.group.size)
        return (*end, *self.group.message, *follow_words(self.then))


Follow = NextTask | MemberDone | GroupBegins | GroupWaits | GroupEnds


def follow_words(follow: Sequence[Follow]) -> list[Any]:
    """As follow.lua takes them: their number, then each."""
    return [len(follow), *(word for follow_up in follow for word in follow_up.words)]
