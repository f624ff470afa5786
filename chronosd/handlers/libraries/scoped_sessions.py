"""Gives each attempt its own scoped sessions. Implements `chronosd.handlers.libraries.Sessions`.

Within an attempt, a ``scoped_session`` or ``async_scoped_session`` has a separate registry with the
application's scope. The attempt's end removes the sessions in it. There are two exceptions:

- If the scope is the thread, only the event loop and its default thread pool use separate registries. A sync
  handler uses its thread's session, which is removed too, and other threads are left to the application.
- An inline task uses the session that its test already has, and leaves it open.

Importing this module installs the patches and the listeners.
"""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import (
    ColumnClause,
    Compiled,
    Connection,
    Engine,
    Function,
    QueuePool,
    TextClause,
    UpdateBase,
    event,
)
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin, scoped_session
from sqlalchemy.sql import visitors
from sqlalchemy.sql.selectable import ForUpdateArg
from sqlalchemy.util import ScopedRegistry, ThreadLocalRegistry

from chronosd.handlers import libraries
from chronosd.handlers.libraries.sqlalchemy import (
    current_branch,
    is_autocommit,
    is_changed,
    listen_to_sessions,
    transaction_of,
)
from chronosd.handlers.outcome import Outcome, Rejected, Succeeded
from chronosd.task import Task, running_task

_UNCOMMITTED = Rejected(
    "the handler has returned with uncommitted changes in a scoped_session, which were rolled back; call its"
    " commit() or rollback() before returning"
)

_PURE_FUNCTIONS = {"avg", "coalesce", "count", "date", "date_trunc", "lower", "max", "min", "now", "sum"}


class _Users:
    """The asyncio tasks and threads that use a session. It must not be closed or released under them."""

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

    def are_suspended(self, caller: asyncio.Task[Any]) -> bool:
        """Whether none of them can run while ``caller`` does."""
        loop = caller.get_loop()
        return not self.threads and all(
            user is not caller and user.get_loop() is loop for user in self.branches
        )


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
_readers: WeakSet[SessionTransaction] = WeakSet()
"""The implicit transactions of attempts' sessions that have run nothing but plain queries."""
_is_plain: WeakKeyDictionary[Compiled, bool] = WeakKeyDictionary()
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
                elif (begun := registry().get_transaction()) in _readers:
                    _release_if_scarce(begun)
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


def _release_if_scarce(reader: SessionTransaction) -> None:
    """Returns a reader's connections to pools that are running out, where its session cannot notice that.

    The session keeps its transaction, objects and unflushed changes, and connects again when it needs to.
    """
    held = reader._connections  # each public way to release them also ends the transaction, and runs hooks
    for connection, _, _, is_own in set(held.values()):
        pool = connection.engine.pool
        is_scarce = isinstance(pool, QueuePool) and pool.checkedout() + 1 >= pool.size()
        with suppress(Exception):  # the connection may be gone
            if is_scarce and is_own and not connection.dialect.is_async and not _has_snapshot(connection):
                del held[connection], held[connection.engine]
                connection.close()


def _has_snapshot(connection: Connection) -> bool:
    level = connection.get_execution_options().get("isolation_level", connection.default_isolation_level)
    return level != "READ COMMITTED" and not is_autocommit(connection)


def _is_plain_query(compiled: Compiled) -> bool:
    """Whether a statement is certain to leave nothing in its transaction, such as a lock or a setting."""
    if compiled not in _is_plain:
        query: Any = compiled.statement
        _is_plain[compiled] = query.is_select and not any(map(_may_have_effect, visitors.iterate(query)))
    return _is_plain[compiled]


def _may_have_effect(part: Any) -> bool:
    if isinstance(part, Function):
        return bool(part.packagenames) or part.name not in _PURE_FUNCTIONS
    if isinstance(part, ColumnClause):
        return part.is_literal and part.name not in ("*", "1")
    has_text = any(getattr(part, name, None) for name in ("_hints", "_statement_hints", "_suffixes"))
    is_custom = not type(part).__module__.startswith("sqlalchemy.")
    return has_text or is_custom or isinstance(part, TextClause | ForUpdateArg | UpdateBase)


@event.listens_for(Session, "after_transaction_create")
def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.origin is SessionTransactionOrigin.AUTOBEGIN and session in _users:
        _readers.add(transaction)


@event.listens_for(Session, "after_transaction_end")
def _forget_transaction(_session: Session, transaction: SessionTransaction) -> None:
    _readers.discard(transaction)


@event.listens_for(Engine, "before_cursor_execute")
def _note_statement(
    connection: Connection, _cursor: Any, _sql: Any, _values: Any, context: Any, _: bool
) -> None:
    if (begun := transaction_of(connection)) is None or begun.session not in _users:
        return
    _users[begun.session].add_caller()  # it may have been given the session, or one of its rows
    compiled = context and not context.execution_options.get("stream_results") and context.compiled
    if begun in _readers and not (compiled and _is_plain_query(compiled)):
        _readers.discard(begun)


def _patch_connections() -> None:
    # No event precedes the wait for a connection, or tells that a session has handed out its own.
    connect, hand_out = Engine.raw_connection, Session.connection

    @wraps(connect)
    def raw_connection(engine: Engine) -> Any:
        # Otherwise the event loop could wait for a connection that one of its own coroutines holds.
        if caller := current_branch():
            for reader in _readers.copy():
                with (users := _users[reader.session]).lock:
                    if users.are_suspended(caller):
                        _release_if_scarce(reader)
        return connect(engine)

    @wraps(hand_out)
    def connection(session: Session, *args: Any, **kwargs: Any) -> Connection:
        handed_out = hand_out(session, *args, **kwargs)
        if begun := session.get_transaction():
            _readers.discard(begun)
        return handed_out

    Engine.raw_connection, Session.connection = raw_connection, connection  # type: ignore[method-assign,assignment]


def _patch(scoped_class: Any) -> None:
    # The attribute is public, but SQLAlchemy has neither a list of its scoped sessions nor a default scope.
    scoped_class.registry = property(_registry, lambda scoped, shared: vars(scoped).update(registry=shared))


def patch_async() -> None:
    """Gives each attempt its own ``async_scoped_session`` too."""
    from sqlalchemy.ext.asyncio import async_scoped_session

    _patch(async_scoped_session)


listen_to_sessions()
_patch_connections()
_patch(scoped_session)
