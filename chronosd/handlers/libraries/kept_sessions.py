"""Finds the sessions to roll back among those that the application keeps, for example in a cached object.

A session of a scoped session is *kept* once an attempt uses it that has not created it. An attempt that fails
or leaves changes must roll it back. If concurrent attempts are in the same transaction, only a failure with
changes does, and the other attempts then cannot commit: the changes may have been theirs.

Importing this module installs the listeners.
"""

import threading
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import event
from sqlalchemy.exc import InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction

from chronosd.handlers import libraries
from chronosd.handlers.libraries.sqlalchemy import is_changed
from chronosd.task import Task, running_task


@dataclass(slots=True)
class _Watched:
    session: ref[Any]
    """The session as the application has it, which may be async."""
    owner: ref[Task[Any]] | None
    is_kept: bool = False
    attempts: WeakKeyDictionary[Task[Any], int] = field(default_factory=WeakKeyDictionary)
    """The attempts in the open transaction, and the thread in which each last used it; 0 after that call."""
    rolled_back: WeakSet[Task[Any]] = field(default_factory=WeakSet)


_watched: WeakKeyDictionary[Session, _Watched] = WeakKeyDictionary()
_used: WeakKeyDictionary[Task[Any], WeakSet[Session]] = WeakKeyDictionary()


def _attempt() -> Task[Any] | None:
    return libraries.calls.get(threading.get_ident()) or (libraries.isolation.get() and running_task.get())


def watch(session: Any) -> None:
    """Watches a session that the calling code has got from a scoped session."""
    if (key := getattr(session, "sync_session", session)) not in _watched:
        _watched[key] = _Watched(ref(session), ref(task) if (task := _attempt()) else None)


def leave(task: Task[Any], *, has_failed: bool, thread: int | None = None) -> list[Any]:
    """Ends an attempt's use of kept sessions, or only that of a thread's call. Returns those to roll back."""
    found = []
    for session in _used.get(task, WeakSet()).copy():
        watched = _watched[session]
        if task not in watched.attempts or thread not in (None, watched.attempts.get(task)):
            continue
        if thread and not has_failed:  # the thread's next call may have nothing to do with the session
            watched.attempts[task] = 0
            continue
        watched.attempts.pop(task, None)
        if not watched.is_kept:
            continue
        has_changes = True
        with suppress(Exception):  # another thread may be changing the session
            has_changes = is_changed(session)
        if (has_failed and has_changes) if watched.attempts else (has_failed or has_changes):
            watched.rolled_back.update(watched.attempts.copy())
            if thread is None:  # a branch or call may outlive the attempt
                watched.rolled_back.add(task)
            found.append(watched.session())
    return found


def is_in_use(session: Session) -> bool:
    """Whether a session is kept, and an attempt takes part in its transaction."""
    return bool((watched := _watched.get(session)) and watched.is_kept and watched.attempts)


def note_use(session: Session) -> None:
    """Records that the calling attempt takes part in a session's transaction."""
    if (watched := _watched.get(session)) is None or (task := _attempt()) is None:
        return
    if watched.owner is None and (isolation := libraries.isolation.get()) and isolation.is_inline:
        return  # it is the test's session
    watched.is_kept |= watched.owner is None or watched.owner() is not task
    if task not in watched.attempts:
        _used.setdefault(task, WeakSet()).add(session)
    watched.attempts[task] = threading.get_ident()


@event.listens_for(Session, "after_transaction_end")
def _forget_attempts(session: Session, transaction: SessionTransaction) -> None:
    if transaction.parent is None and (watched := _watched.get(session)):
        watched.attempts.clear()


@event.listens_for(Session, "before_commit")
def _check_commit(session: Session) -> None:
    if (watched := _watched.get(session)) and _attempt() in watched.rolled_back:
        raise InvalidRequestError(
            "this task's changes may be lost: its transaction was shared, and rolled back at an attempt's"
            " end; call the scoped_session in each task instead of keeping its session"
        )
