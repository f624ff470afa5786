"""The task that follows a dead letter (``on_dead_letter``), enqueued by the script that archives.

Its arguments describe the dead letter::

    {"id": ..., "kind": ..., "queue": ..., "error": ..., "retried": ..., "crashes": ...,
     "died_at": unix seconds, "args": ...}

``kind`` is empty if the message could not be read. Nothing follows the dead letter of the ``on_dead_letter``
task itself, for it would follow itself for ever. A task with ``discard`` leaves no dead letter.

A task that was cancelled, or expired without a failed attempt, is reported only on request: its user has
asked for that end. Only then do the arguments have a ``reason``, which existing handlers might reject.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import orjson

from chronosd.broker.follow import MemberDone, NextTask, TaskAddress
from chronosd.broker.keys import Field, Namespace, QueueKeys
from chronosd.broker.message import Message, decode, encode
from chronosd.broker.tasks.cancel import CANCELLED
from chronosd.broker.tasks.finish import (
    EXPIRED,
    Archived,
    Discarded,
    Requeued,
    Retained,
    Retried,
    Transition,
    Undecodable,
)
from chronosd.broker.tasks.options import NO_OPTIONS, Declared, TaskOptions
from chronosd.errors import MessageError
from chronosd.task import State
from chronosd.values.opaque import library_retries, without_opaque
from chronosd.values.payload import decode_args, go_escapes
from chronosd.wording import printable

if TYPE_CHECKING:
    from chronosd.config.schema import Config, DeadLetterConfig

OPTIONAL_REASONS = (CANCELLED, EXPIRED)
"""Also the names of the keys that request them."""

MAX_ARGS_BYTES = 1024 * 1024
"""Longer arguments are not copied; the archived task has them."""

TOO_LONG = "the results of its group exceed 32 MiB in total: store the data elsewhere and return its keys"
"""As lua/parts/follow.lua has it."""


@dataclass(frozen=True, slots=True)
class DeadLetters:
    """The task that follows every dead letter."""

    kind: str
    queue: QueueKeys
    options: TaskOptions = NO_OPTIONS
    """As its kind declares them. ``unique`` has no effect: no two of these tasks have equal arguments."""
    also: tuple[str, ...] = ()
    """The `OPTIONAL_REASONS` that are reported."""

    @classmethod
    def of(cls, config: Config, declared: Declared | None = None) -> DeadLetters | None:
        """From the configuration; None if nothing follows."""
        found = cls.following_in(Namespace(config.namespace), config.on_dead_letter)
        return found and replace(found, options=TaskOptions.from_json((declared or {}).get(found.kind)))

    @classmethod
    def following_in(cls, namespace: Namespace, given: DeadLetterConfig | None) -> DeadLetters | None:
        """For a namespace, from ``on_dead_letter``; None if nothing follows."""
        if given is None:
            return None
        also = tuple(reason for reason in OPTIONAL_REASONS if getattr(given, reason))
        return cls(given.kind, namespace.queue(given.queue), also=also)

    def after(self, transitions: Sequence[Transition], queue: QueueKeys) -> list[Transition]:
        """The same transitions, each with its follow-up task if it makes a dead letter."""
        made: dict[str, Sequence[NextTask]] = {}  # once for each group
        followed: list[Transition] = []
        for transition in transitions:
            match transition:
                case Archived() if transition.withdrawal:
                    more = self.withdrawn(
                        queue, transition.task_id, *transition.withdrawal, crashes=transition.crashes
                    )
                    transition = replace(transition, follow=more)
                case Discarded() if transition.withdrawal:
                    transition = transition._replace(
                        follow=self.withdrawn(queue, transition.task_id, *transition.withdrawal)
                    )
                case Requeued():
                    transition = transition._replace(
                        if_cancelled=self.withdrawn(queue, transition.task_id, CANCELLED, transition.message)
                    )
                case Retried() if self.also or transition.failure:
                    more = self.withdrawn(
                        queue, transition.task_id, CANCELLED, transition.message, transition.crashes
                    )
                    transition = replace(
                        transition, if_expired=self._if_expired(queue, transition), if_cancelled=more
                    )
                case Archived(message=Message() as known):
                    facts = (known.kind, known.last_err, known.payload, known.retried, transition.crashes)
                    transition = replace(transition, follow=self.following(queue, transition.task_id, *facts))
                case Archived():
                    error = str(transition.fields.get(Field.ERROR, ""))
                    more = self.following(
                        queue, transition.task_id, transition.kind, error, crashes=transition.crashes
                    )
                    transition = replace(transition, follow=more)
                case Undecodable(record=known):
                    more = self.following(queue, known.id, known.kind, known.last_err)
                    transition = transition._replace(follow=more)
                case Retained(follow=[MemberDone(group=group) as done]):
                    if group.id not in made:
                        callback = group.callback
                        made[group.id] = self.following(
                            callback.queue, callback.task_id, group.kind, TOO_LONG, group.payload
                        )
                    transition = replace(transition, follow=[replace(done, then=made[group.id])])
            followed.append(transition)
        return followed

    def _if_expired(self, queue: QueueKeys, transition: Retried) -> Sequence[NextTask]:
        known = transition.message
        if known and transition.failure and not known.no_archive:
            facts = (known.kind, transition.failure, known.payload, known.retried, transition.crashes)
            return self.following(queue, transition.task_id, *facts)
        return (
            self.withdrawn(queue, transition.task_id, EXPIRED, known, transition.crashes)
            if transition.may_expire
            else ()
        )

    def withdrawn(
        self,
        queue: QueueKeys,
        task_id: str,
        reason: str,
        message: Message | bytes | int | None,
        crashes: int = 0,
    ) -> Sequence[NextTask]:
        """The task that follows a cancellation or an expiry, if that is reported."""
        if reason not in self.also:
            return ()
        try:
            known = message if isinstance(message, Message) else decode(message or b"")
        except MessageError:
            return self.following(queue, task_id, "", reason, crashes=crashes, reason=reason)
        return self.following(
            queue, task_id, known.kind, reason, known.payload, known.retried, crashes, reason
        )

    def following(
        self,
        queue: QueueKeys,
        task_id: str,
        kind: str,
        error: str,
        payload: bytes = b"",
        retried: int = 0,
        crashes: int = 0,
        reason: str = "failed",
    ) -> Sequence[NextTask]:
        """The task that follows a dead letter."""
        if kind == self.kind:
            return ()
        args = {
            "id": printable(task_id),  # other programs may have stored invalid Unicode
            "kind": printable(kind),
            "queue": queue.name,
            "error": printable(error),
            "retried": retried + library_retries(payload),
            "crashes": crashes,
            "died_at": round(time.time(), 3),
            "args": _embedded(payload),
        }
        if self.also:
            args["reason"] = reason
        id_ = str(uuid.uuid4())
        message = self.options.message(
            id_, self.kind, self.queue.name, go_escapes(orjson.dumps(args, option=orjson.OPT_SORT_KEYS))
        )
        return (NextTask(TaskAddress(self.queue, id_), encode(message, State.PENDING)),)

    __call__ = following


def _embedded(payload: bytes) -> orjson.Fragment | None:
    """The arguments of a dead letter, unless they would keep its description from being read."""
    from pydantic_core import from_json  # clients import this module, and few need it

    if len(payload) > MAX_ARGS_BYTES:
        return None
    try:
        args = decode_args(payload)
        from_json(b"[%b]" % payload)  # the parser of typed handlers, which allows less nesting
    except (MessageError, ValueError):
        return None
    shown = without_opaque(args)
    return orjson.Fragment(payload if shown is args else orjson.dumps(shown))
