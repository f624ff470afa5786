"""Enqueues a task for an operator, if ``http.enqueue`` lists its kind.

The task gets the options that its kind declares, whatever ``declarations`` says. Each request has an id,
under which the script stores a receipt, as for a row of the outbox. A repeated request therefore enqueues
nothing, even if its task has been deleted, or merged into a debounced task.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any
from uuid import UUID

from chronosd.broker.admin.action_log import Action
from chronosd.broker.admin.kinds import PublishedKind
from chronosd.broker.commands import Confirm, redis_command, send
from chronosd.broker.message import DEFAULT_MAX_RETRY
from chronosd.broker.tasks.options import retention_s
from chronosd.client.core import Core
from chronosd.client.delivery import Batch, accepted
from chronosd.client.draft import DEFAULT_QUEUE, Draft, Drafter
from chronosd.errors import InvalidTask
from chronosd.inspector.argument_check import ArgumentCheck
from chronosd.inspector.describe import declared_options
from chronosd.inspector.inspector import Inspector
from chronosd.inspector.operations import declared_kinds
from chronosd.values.opaque import CALL_FORM, FROM_FORM, OPAQUE, is_call
from chronosd.wording import shortened

if TYPE_CHECKING:
    from chronosd.config.schema import Config, EnqueueConfig

_RETENTION = "1h"
"""The retention of a task that an operator enqueues, if its kind has none.

It lets the console show the task's result.
"""
_ADDED_BY_DJANGO = ("priority", "run_after", "sent_at", "backend")
"""The fields that the Django backend adds to a task's stored arguments. A copy omits them."""


@dataclass(frozen=True, slots=True)
class ListedKind:
    """A kind's entry under ``http.enqueue``, and its declaration as workers have published it."""

    entry: EnqueueConfig
    published: PublishedKind

    @property
    def queue(self) -> str:
        """The queue in which the kind's tasks are enqueued."""
        return self.entry.queue or str(self.published.options.get("queue", DEFAULT_QUEUE))

    @property
    def takes_call(self) -> bool:
        """Whether the kind is a task of Celery or Django, whose arguments are ``args`` and ``kwargs``."""
        return self.published.is_adapted or self.published.django_options is not None

    @property
    def proposed_args(self) -> Any:
        """The arguments with which the console's form is prefilled.

        They are the entry's ``args``, or else a skeleton, such as the names of the required parameters.
        Parameters' defaults are left out, because they may be secrets.
        """
        if self.entry.args is not None:
            return self.entry.args
        return {"args": [], "kwargs": {}} if self.takes_call else dict.fromkeys(self.published.required)

    def copied_args(self, stored: Any) -> Any:
        """Returns the arguments that prefill the console's form for copying a task.

        ``stored`` is the arguments of the original task.
        """
        if self.published.django_options is not None and isinstance(stored, dict):
            return {name: value for name, value in stored.items() if name not in _ADDED_BY_DJANGO}
        return self.proposed_args if stored is None and self.takes_call else stored

    @property
    def options(self) -> list[tuple[str, str]]:
        """The options that the console's form shows read-only, such as the queue, as (name, value)."""
        usual = {} if self.takes_call else {"max_retry": DEFAULT_MAX_RETRY}
        options = {**usual, **self.published.all_options, "queue": self.queue}
        return declared_options(PublishedKind(options))

    @property
    def optional(self) -> list[str]:
        """The parameters that have a default."""
        return [name for name in self.published.accepted or () if name not in self.published.required]


@dataclass(frozen=True, slots=True)
class Enqueued:
    """The task that an operator's request has enqueued."""

    queue: str
    task_id: str
    is_repeat: bool
    """Whether the task was already enqueued: by an earlier request, or before a reply was lost."""


def listed_kind(inspector: Inspector, config: Config, kind: str) -> ListedKind:
    """Returns a kind's entry under ``http.enqueue``, together with its published declaration.

    Raises BrokerError, and InvalidTask if the kind is not listed or not published, or its queue is not
    configured.
    """
    return _listed(config, kind, declared_kinds(inspector).get(kind))


def _listed(config: Config, kind: str, published: PublishedKind | None) -> ListedKind:
    if config.http is None or kind not in config.http.enqueue:
        raise InvalidTask(f"kind {shortened(kind, 80)!r} is not listed under http.enqueue")
    if published is None:  # its task would lose the declared options
        raise InvalidTask(f"no worker has announced a handler for kind {kind!r} yet; try again")
    listed = ListedKind(config.http.enqueue[kind], published)
    if listed.queue not in config.all_queues:  # another daemon's code may declare it
        raise InvalidTask(f"queue {listed.queue!r} is not in {config.path.name}")
    return listed


def enqueue_listed(
    inspector: Inspector,
    config: Config,
    kind: str,
    args: Any,
    *,
    request_id: str,
    computed: Mapping[str, str],
    copy_of: str = "",
    key: str = "",
) -> Enqueued:
    """Enqueues a task for an operator, and adds it to the log of actions.

    Args:
        request_id: a UUID, which becomes the task's id. A repeated call with it enqueues nothing.
        computed: the values of the options that the kind computes in Python, such as ``key``.
        copy_of: for the log, the id of the task that this one copies.
        key: that task's key, which applies unless the kind computes one.

    Raises InvalidTask, PayloadTooLarge, TaskIdConflict, BrokerError and DuplicateTask. After DuplicateTask,
    another try needs a new ``request_id``.
    """
    drafter = Drafter(config.namespace, config.max_payload, declarations=True)
    settings = replace(inspector.core.settings, drafter=drafter, confirm=Confirm.of(config.redis.confirm))
    with closing(Core(settings, "chronosd-inspector")) as core:
        core.drive(drafter.catalog.read(settings.timeout_s))
        listed = _listed(config, kind, drafter.catalog.find(kind))
        # A full Celery message could name further tasks, which the file does not list.
        if (listed.takes_call or (isinstance(args, dict) and OPAQUE in args)) and not is_call(args):
            raise InvalidTask(f"the arguments must have the form {CALL_FORM}")
        if problem := ArgumentCheck(core, kind).problem(args):
            raise InvalidTask(problem)
        if priority := (listed.published.django_options or {}).get("priority"):
            args = {**args, "priority": priority}  # Django's results read it there
        draft = _draft(drafter, kind, args, _options(listed, computed, key), _checked_id(request_id))
        core.dispatcher.deliver([Batch([draft])])
    is_repeat = draft.reply == "sent"
    task = draft.info if is_repeat else accepted(draft)
    # A repeat is logged too: the reply to the first request may have been lost.
    details = (f"copy of {copy_of}" if copy_of else "", "repeated request" if is_repeat else "")
    inspector._log(Action("enqueue", task.queue, kind, task.id, detail=", ".join(filter(None, details))))
    return Enqueued(task.queue, task.id, is_repeat)


def is_enqueued(inspector: Inspector, listed: ListedKind, request_id: str) -> bool:
    """Whether a request has enqueued its task, judging by its receipt. Raises InvalidTask, BrokerError."""
    receipt = inspector.core.namespace.queue(listed.queue).receipt(_checked_id(request_id))
    return inspector.core.drive(send(redis_command("EXISTS", receipt, parse=bool)))


def _options(listed: ListedKind, computed: Mapping[str, str], key: str) -> dict[str, Any]:
    options: dict[str, Any] = {name: computed.get(name) for name in listed.published.computed}
    if missing := [name for name, value in options.items() if not value]:
        raise InvalidTask(f"{missing[0]} is required, because only the handler's code can compute it")
    if key:
        options.setdefault("key", key)
    if listed.published.is_adapted:
        options["headers"] = {FROM_FORM: "1"}
    options |= listed.published.django_options or {}
    retention = retention_s(listed.published.all_options.get("retention") or 0) or _RETENTION
    return {**options, "queue": listed.queue, "retention": retention}


def _checked_id(request_id: str) -> str:
    try:
        return str(UUID(request_id))
    except ValueError:
        raise InvalidTask("the request has no valid id") from None


def _draft(drafter: Drafter, kind: str, args: Any, options: Mapping[str, Any], request_id: str) -> Draft:
    draft = drafter.draft(kind, args, **options, _id=request_id)  # `_id`, because debounce excludes task_id
    draft.new = draft.new._replace(is_custom=True)  # so it never overwrites an unfinished task
    draft.receipt = request_id
    return draft
