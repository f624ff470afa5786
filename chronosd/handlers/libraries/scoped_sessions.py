"""Gives each attempt its own scoped sessions. Implements `chronosd.handlers.libraries.Sessions`.

Within an attempt, a ``scoped_session`` or ``async_scoped_session`` has a separate registry with the
application's scope. The attempt's end removes the sessions in it. There are two exceptions:

- If the scope is the thread, only the event loop and its default thread pool use separate registries. A sync
  handler uses its thread's session, which is removed too, and other threads are left to the application.
- An inline task uses the session that its test already has, and leaves it open.

Importing this module installs the patch and the listeners.
"""

import asyncio
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, Engine, QueuePool, event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin, scoped_session
from sqlalchemy.util import ScopedRegistry, ThreadLocalRegistry

from chronosd.handlers import libraries
from chronosd.handlers.libraries.sqlalchemy import (
    current_branch,
    is_changed,
    listen_to_sessions,
    transaction_of,
)
from chronosd.handlers.outcome import Outcome, Rejected, Succeeded
from chronosd.import_hooks import after_import
from chronosd.task import Task, running_task

_UNCOMMITTED = Rejected(
    "the handler has returned with uncommitted changes in a scoped_session, which were rolled back; call its"
    " commit() or rollback() before returning"
)

_PLAIN_READ = re.compile(
    r"\s*(?:select|with)\b(?!.*(?:\bfor\s+(?:update|share|no|key)\b|xact_lock|set_config))",
    re.IGNORECASE | re.DOTALL,
)
"""A statement that leaves no lock or setting in its transaction. No driver or server tells this cheaply."""


class _Users:
    """The asyncio tasks and threads that use a session. It must not be closed or committed under them."""

    def __init__(self) -> None:
        self.branches: WeakSet[asyncio.Task[Any]] = WeakSet()
        self.threads: set[int] = set()
        self.lock = threading.RLock()

    def add_caller(self) -> None:
        with self.lock:
            if branch := current_branch():
                self.branches.add(branch)
            else:
                self.threads.add(threading.get_ident())

    def discard_caller(self) -> None:
        self.threads.discard(threading.get_ident())
        if branch := current_branch():
            self.branches.discard(branch)


class _Registry(ScopedRegistry[Any]):
    """One attempt's sessions of one scoped session."""

    def __call__(self) -> Any:
        session = super().__call__()
        _users_of(session).add_caller()
        return session


_registries: WeakKeyDictionary[Task[Any], dict[object, _Registry]] = WeakKeyDictionary()
_ended: WeakSet[Task[Any]] = WeakSet()
_users: WeakKeyDictionary[Session, _Users] = WeakKeyDictionary()
_of_threads: WeakSet[scoped_session[Any]] = WeakSet()
"""The scoped sessions whose scope is the thread."""
_readers: WeakKeyDictionary[SessionTransaction, list[QueuePool]] = WeakKeyDictionary()
"""The implicit transactions of attempts' sync sessions that have only read, with their connections' pools."""
_closing: set[asyncio.Task[None]] = set()


def _registry(scoped: Any) -> Any:
    """Returns the calling code's value of ``scoped.registry``."""
    shared = vars(scoped)["registry"]
    if type(shared) not in (ScopedRegistry, ThreadLocalRegistry):  # the application's own class
        return shared
    thread, scope = threading.get_ident(), _scope_of(shared)
    if scope is threading.get_ident:
        _of_threads.add(scoped)
    if (task := libraries.calls.get(thread)) is None:
        task, isolation = running_task.get(), libraries.isolation.get()
        if task is None or isolation is None or (isolation.is_inline and shared.has()):
            return shared
        if scope is threading.get_ident and thread != isolation.thread:
            return shared
    return _registries.setdefault(task, {}).setdefault(scoped, _Registry(shared.createfunc, scope))


def _scope_of(registry: ScopedRegistry[Any]) -> Callable[[], Any]:
    is_thread = isinstance(registry, ThreadLocalRegistry) or registry.scopefunc is threading.current_thread
    return threading.get_ident if is_thread else registry.scopefunc


def _sync_part(session: Any) -> Any:
    return getattr(session, "sync_session", session)


def _users_of(session: Any) -> _Users:
    return _users.get(_sync_part(session)) or _users.setdefault(_sync_part(session), _Users())


# -- the end of an attempt or call --------------------------------------------------------------------


def end_attempt[O: Outcome | None](task: Task[Any], outcome: O, *, owns_thread: bool = False) -> O | Rejected:
    """Removes an attempt's sessions, and returns its outcome: a rejection if a success has lost changes."""
    _ended.add(task)
    has_lost = _remove_unused(task)
    for scoped in _of_threads.copy() if owns_thread else ():
        if (registry := vars(scoped)["registry"]).has():
            has_lost |= _close(registry())
            registry.clear()
    return _UNCOMMITTED if has_lost and isinstance(outcome, Succeeded) else outcome


async def wait_closed() -> None:
    """Waits until this event loop has closed the async sessions that were removed."""
    loop = asyncio.get_running_loop()
    if closing := [branch for branch in _closing.copy() if branch.get_loop() is loop]:
        await asyncio.wait(closing)


def end_call(task: Task[Any], *, has_failed: bool) -> None:
    """Ends a call of `libraries.call_for`. Its sessions stay open, because the handler may hold rows."""
    for registry in list(_registries.get(task, {}).values()):
        if registry.scopefunc is threading.get_ident and registry.has():
            with suppress(Exception):  # the connection may be gone, which also ends its transaction
                if has_failed:  # or the thread's next call could commit this one's changes
                    registry().rollback()
                else:
                    _release_if_scarce(registry())
        for session in list(registry.registry.values()):
            _users_of(session).discard_caller()
    if task in _ended:
        _remove_unused(task)


def _remove_unused(task: Task[Any]) -> bool:
    """Removes an attempt's sessions, and returns whether that has discarded changes.

    A session that an unfinished asyncio task or thread has used is removed when that one ends.
    """
    has_lost = False
    for registry in list(_registries.get(task, {}).values()):
        for scope, session in list(registry.registry.items()):
            users = _users_of(session)
            users.discard_caller()
            if running := [branch for branch in users.branches if not branch.done()]:
                running[0].add_done_callback(lambda _: _remove_unused(task))
            elif not users.threads and registry.registry.pop(scope, None):
                has_lost |= _close(session)
    return has_lost


def _close(session: Any) -> bool:
    """Closes a session, and returns whether that discards changes."""
    has_lost = False
    with suppress(Exception):  # the connection may be gone, which also ends its transaction
        has_lost = is_changed(_sync_part(session))
        if _sync_part(session) is session:
            session.close()
        else:  # without an event loop, its connection is unusable anyway
            _closing.add(closing := asyncio.get_running_loop().create_task(session.close()))
            closing.add_done_callback(_closing.discard)
    return has_lost


# -- scarce connections -------------------------------------------------------------------------------


def _release_if_scarce(session: Session) -> None:
    """Ends a transaction that has only read if its pool is running out, and keeps its objects loaded.

    Otherwise the event loop could wait for a connection that one of its own coroutines holds.
    """
    begun = session.get_transaction()
    pools = _readers.get(begun, ()) if begun else ()
    if any(pool.checkedout() + 1 >= pool.size() for pool in pools) and not is_changed(session):
        expires, session.expire_on_commit = session.expire_on_commit, False
        with suppress(Exception):  # the session's own attempt gets an error with its next statement
            session.commit()
        session.expire_on_commit = expires


@event.listens_for(Session, "after_transaction_create")
def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.origin is SessionTransactionOrigin.AUTOBEGIN and session in _users:
        _readers[transaction] = []
    if (caller := current_branch()) is None:
        return
    for reader in [begun.session for begun, pools in _readers.items() if pools]:
        users = _users[reader]
        with users.lock:
            is_suspended = all(
                branch is not caller and branch.get_loop() is caller.get_loop() for branch in users.branches
            )
            if reader is not session and is_suspended and not users.threads:
                _release_if_scarce(reader)


@event.listens_for(Session, "after_transaction_end")
def _forget_transaction(_session: Session, transaction: SessionTransaction) -> None:
    _readers.pop(transaction, None)


@event.listens_for(Session, "after_begin")
def _note_pool(_session: Session, transaction: SessionTransaction, connection: Connection) -> None:
    pool = connection.engine.pool
    if transaction in _readers and isinstance(pool, QueuePool) and not connection.dialect.is_async:
        _readers[transaction].append(pool)


@event.listens_for(Engine, "before_cursor_execute")
def _note_statement(connection: Connection, _cursor: Any, statement: object, *_: Any) -> None:
    if (begun := transaction_of(connection)) is None or begun.session not in _users:
        return
    _users[begun.session].add_caller()  # it may have been given the session, or one of its rows
    if begun in _readers and not (isinstance(statement, str) and _PLAIN_READ.match(statement)):
        del _readers[begun]


def _patch(scoped_class: Any) -> None:
    # The attribute is public, but SQLAlchemy has neither a list of its scoped sessions nor a default scope.
    scoped_class.registry = property(_registry, lambda scoped, shared: vars(scoped).update(registry=shared))


def _patch_async() -> None:
    from sqlalchemy.ext.asyncio import async_scoped_session

    _patch(async_scoped_session)


listen_to_sessions()
_patch(scoped_session)
after_import("sqlalchemy.ext.asyncio", _patch_async)
