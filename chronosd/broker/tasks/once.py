"""Calls that take effect once, although a call without an answer is sent again.

If the reply to a call was lost, the queue does not show whether the call was carried out: its task may have
run and be gone. So the script stores the name of the call and its reply, and gives the same call the same
reply again. It stores them under the name of a caller, which makes one call at a time and overwrites its
previous one. So enqueue calls need as many of these keys as there are calls under way, not one for each task.
An operator's command leaves a key for ten minutes.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from time import monotonic
from typing import Any, Final, TypeVar

from chronosd.broker.commands import NOT_CONFIRMED, Attempt, Attempts, Command, Confirm, fitted, script
from chronosd.broker.keys import QueueKeys
from chronosd.errors import BrokerError, BrokerRefused, BrokerUnavailable, ErrorClass

T = TypeVar("T")

RESEND_S: Final = 300.0
"""How long a call is sent again; once.lua remembers it for twice as long."""

PAUSE_S: Final = 0.05
"""The pause before a command that was refused for the moment is sent again."""

_BRIEF_S: Final = 0.5
"""An attempt with less time than this may time out on a healthy server."""

_callers: list[str] = []  # those without a call under way; pop and append are atomic
_pid = os.getpid()  # the process that they belong to; not every server that forks runs Python's fork hooks


def call_once(
    name: str, queue: QueueKeys, keys: Sequence[str], args: Iterable[Any], parse: Callable[[Any], T]
) -> Command[T]:
    """A command that runs a script which includes ``once.lua``: sent again, it gets the same reply."""
    caller = take_caller()
    # random: a clock may stand still, and processes restored from one snapshot share callers and counters
    script_, call_name = script(name), os.urandom(8).hex()
    words = ("EVALSHA", script_.sha, len(keys) + 1, *keys, queue.call(caller), *fitted([call_name, *args]))
    return Command(words, parse, script_, True, caller)


def take_caller() -> str:
    """The name of a caller that has no call under way."""
    global _pid
    if _pid != os.getpid():
        _callers.clear()
        _pid = os.getpid()
    try:
        return _callers.pop()
    except IndexError:
        return os.urandom(8).hex()


def release_callers(commands: Iterable[Command[Any]]) -> None:
    """Makes the callers of these commands free for other calls. Only for commands that were sent once and
    have their reply: a copy that is still on its way would find another call's name, and be carried out."""
    for command in commands:
        if command.caller:
            _callers.append(command.caller)


def resend_until_answered(
    commands: Sequence[Command[Any]],
    until: float,
    *,
    sent_before: bool = False,
    beside: Sequence[Command[Any]] = (),
    confirm: Confirm | None = None,
    on_failure: Callable[[BrokerUnavailable], object] = lambda error: None,
    first: list[Any] | BrokerError | None = None,
) -> Attempts[list[Any]]:
    """Sends commands until each has an answer, or until the monotonic time *until*.

    Commands that the server refuses for a moment (LOADING, BUSY, a demoted node) are sent again too. If they
    could not be sent at all, they fail at once. Every command must take effect only once if it is sent again.

    Args:
        sent_before: the commands may have been sent already, so they do not fail at once.
        beside: commands that are sent along each time. Their results do not matter.
        confirm: a command has its answer only once its writes are confirmed.
        on_failure: called with the reason before commands are sent again.
        first: the results or the error of the first attempt, if the caller has made it.

    Returns for each command its result or its BrokerError, whose ``maybe_enqueued`` covers all attempts.
    """
    maybe_enqueued = sent_before
    results: list[Any] = [None] * len(commands)
    left: Sequence[int] = range(len(commands))
    is_resend, is_hopeless = sent_before, False
    attempt = Attempt([*beside, *commands], until - monotonic(), confirm=confirm)
    while True:
        try:
            made, first = first, None
            if isinstance(made, BrokerError):
                raise made
            answers = made or (yield attempt)[len(beside) :]
        except BrokerRefused as exc:  # the login, so nothing was sent this time
            for i in left:
                if not getattr(results[i], "maybe_enqueued", False):
                    results[i] = exc
            return results
        except BrokerUnavailable as exc:
            answers = [exc] * len(left)
            is_hopeless = exc.trouble is not ErrorClass.RETRY and not (maybe_enqueued or exc.maybe_enqueued)
        for i, answer in zip(left, answers, strict=True):
            results[i] = _latest(results[i], answer, attempt.timeout_s)
        left = [i for i in left if isinstance(results[i], BrokerUnavailable)]
        if not left:
            if not is_resend:
                release_callers(commands)
            return results
        maybe_enqueued = maybe_enqueued or any(results[i].maybe_enqueued for i in left)
        for i in left:
            results[i].maybe_enqueued = maybe_enqueued
        trouble = results[left[0]].trouble
        if is_hopeless or trouble is ErrorClass.OPERATOR or monotonic() + PAUSE_S >= until:
            return results
        on_failure(results[left[0]])
        attempt = Attempt(
            [*beside, *(commands[i] for i in left)],
            until - monotonic(),
            pause_s=PAUSE_S if is_resend or trouble is ErrorClass.RETRY else 0.0,
            reconnect=trouble is ErrorClass.RECONNECT,
            confirm=confirm and confirm.repeated(),
        )
        is_resend = True


def _latest(earlier: Any, answer: Any, timeout_s: float) -> Any:
    """The result after another attempt. Running out of time does not hide why the earlier one failed."""
    is_unconfirmed = earlier is not None and str(earlier).startswith(NOT_CONFIRMED)
    if is_unconfirmed and isinstance(answer, BrokerRefused):  # the task is stored all the same
        return BrokerUnavailable(
            f"{earlier}; then {answer}", maybe_enqueued=True, trouble=ErrorClass.OPERATOR
        )
    if earlier is None or not isinstance(answer, BrokerUnavailable):
        return answer
    if (timeout_s >= _BRIEF_S and not is_unconfirmed) or not str(answer).endswith("timed out"):
        return answer
    earlier.maybe_enqueued |= answer.maybe_enqueued
    return earlier
