"""Asks Redis whether it would reject a task, while the error can still roll the transaction back."""

from collections.abc import Sequence
from dataclasses import replace
from time import monotonic

from chronosd.broker.commands import BATCH, in_parts
from chronosd.broker.tasks.enqueue import Holder
from chronosd.broker.tasks.once import resend_until_answered
from chronosd.broker.tasks.outbox import find_conflict
from chronosd.client.catalog import BRIEF_S
from chronosd.client.core import Core
from chronosd.client.delivery import accepted
from chronosd.client.draft import Draft
from chronosd.client.outbox.sending import back_off, end_backoff, is_backing_off
from chronosd.errors import BrokerError, BrokerUnavailable


def rejections(core: Core, drafts: Sequence[Draft], *, needs_redis: bool) -> list[str | Holder]:
    """Returns for each draft why Redis would reject it now; empty if it would not.

    With ``needs_redis``, it raises BrokerError unless Redis would store the drafts. Otherwise it waits only
    briefly, and leaves the decision to the later send.
    """
    if core.is_recording:
        return [*map(core.rejection, drafts)]  # type: ignore[attr-defined]  # a `Recorder` has it
    replies: list[str | Holder] = [""] * len(drafts)
    asked = [index for index, draft in enumerate(drafts) if draft.new.lock or draft.new.is_custom]
    if needs_redis:  # one draft shows whether a queue's server accepts tasks
        asked = sorted({*asked, *{draft.queue.name: index for index, draft in enumerate(drafts)}.values()})
    elif not asked or is_backing_off(core.drafter):
        return replies
    timeout_s = core.settings.timeout_s if needs_redis else min(core.settings.timeout_s, BRIEF_S)
    for part in in_parts(asked, BATCH):
        started_at = monotonic()
        commands = [find_conflict(drafts[index].queue, drafts[index].new) for index in part]
        answers = core.drive(resend_until_answered(commands, started_at + timeout_s))
        for index, reply in zip(part, answers, strict=True):
            if not isinstance(reply, BrokerError):
                replies[index] = reply
            elif needs_redis:
                if isinstance(reply, BrokerUnavailable):
                    reply.maybe_enqueued = False
                accepted(replace(drafts[index], reply=reply))  # raises the error
            else:
                back_off(core.drafter, started_at)
                return replies
        end_backoff(core.drafter)
    return replies
