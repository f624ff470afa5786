"""Returns the connections of waiting attempts to a pool that is running out.

The session's transaction must be implicit and have no snapshot, and one of these rules must apply:

- It has run only plain queries: those whose elements are all of a class in `_HARMLESS`, or of a subclass of
  ``Select``.
- It has also run SQL text that returned rows, its call in the thread pool has ended, no result of that text
  is still referenced, and the database confirms that the connection holds no write and no lock. Only
  PostgreSQL and SQLite can be asked.

Importing this module installs the patches and the listeners.
"""

import asyncio
import threading
from contextlib import nullcontext, suppress
from functools import wraps
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Compiled, Connection, Engine, QueuePool, event
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin
from sqlalchemy.sql import annotation, expression, functions, visitors

from chronosd.handlers.libraries.sqlalchemy import current_branch, is_autocommit, transaction_of

_HARMLESS = {
    "sqlalchemy.dialects.postgresql.array": "array",
    "sqlalchemy.dialects.postgresql.ext": "DistinctOnClause",
    "sqlalchemy.orm.context": "FromStatement",
    "sqlalchemy.orm.util": "_ORMJoin",
    "sqlalchemy.sql.elements": """AsBoolean BinaryExpression BindParameter BooleanClauseList Case Cast
        ClauseList CollationClause CollectionAggregate ColumnClause ExpressionClauseList Extract False_
        FrameClause FunctionFilter Grouping Label Null OrderByList Over Slice True_ Tuple TypeCoerce
        UnaryExpression _OverrideBinds _label_reference _textual_label_reference""",
    "sqlalchemy.sql.functions": "Function coalesce count max min now sum",
    "sqlalchemy.sql.lambdas": "LambdaElement LinkedLambdaElement StatementLambdaElement",
    "sqlalchemy.sql.schema": "Column Table",
    "sqlalchemy.sql.selectable": """Alias CTE CompoundSelect Exists FromGrouping Join Lateral ScalarSelect
        SelectStatementGrouping Subquery TableClause _MemoizedSelectEntities _OffsetLimitParam""",
}
"""The classes by module. Names import no dialect, and survive the removal of a private class."""
_PURE_FUNCTIONS = {"avg", "coalesce", "count", "date", "date_trunc", "lower", "max", "min", "now", "sum"}
_TEXT = expression.TextClause, expression.TextualSelect, expression.TString
_TEXT_ATTRIBUTES = ("_hints", "_prefixes", "_statement_hints", "_suffixes")
_LOCKS = """SELECT count(*) FROM pg_catalog.pg_locks
    WHERE pid = pg_backend_pid() AND locktype <> 'virtualxid' AND mode <> 'AccessShareLock'"""
"""Counts PostgreSQL's locks beyond those that any read takes. A write or a row lock takes one too."""


class Users:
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


users: WeakKeyDictionary[Session, Users] = WeakKeyDictionary()
_readers: WeakKeyDictionary[SessionTransaction, bool] = WeakKeyDictionary()
"""The implicit transactions that have run only plain queries (True), or SQL text too (False)."""
_executions: WeakKeyDictionary[Connection, WeakSet[object]] = WeakKeyDictionary()
"""The execution contexts of SQL text. Each lives as long as its result, which may have unread rows."""
_is_plain: WeakKeyDictionary[Compiled, bool] = WeakKeyDictionary()


def release_after_call(session: Session) -> None:
    """Releases the scarce connections of a session whose call in the thread pool has returned."""
    if (begun := session.get_transaction()) and begun in _readers:
        _release_if_scarce(begun)


def _release_if_scarce(reader: SessionTransaction) -> None:
    """The session keeps its transaction, objects and unflushed changes, and connects again on demand."""
    is_plain = _readers.get(reader)
    held = reader._connections  # each public way to release them also ends the transaction, and runs hooks
    for connection, _, _, is_own in set(held.values()):
        pool = connection.engine.pool
        is_scarce = isinstance(pool, QueuePool) and pool.checkedout() + 1 >= pool.size()
        with suppress(Exception):  # the connection may be gone
            if not is_scarce or not is_own or connection.dialect.is_async or _has_snapshot(connection):
                continue
            if is_plain or (not _executions.get(connection) and _holds_nothing(connection)):
                del held[connection], held[connection.engine]
                connection.close()
    if not held:
        _readers[reader] = True


def _holds_nothing(connection: Connection) -> bool:
    if connection.dialect.name != "postgresql":
        return connection.dialect.name == "sqlite" and is_autocommit(connection)
    # An error must not abort the application's transaction.
    with nullcontext() if is_autocommit(connection) else connection.begin_nested():
        return not connection.exec_driver_sql(_LOCKS).scalar()


def _has_snapshot(connection: Connection) -> bool:
    level = connection.get_execution_options().get("isolation_level", connection.default_isolation_level)
    return level != "READ COMMITTED" and not is_autocommit(connection)


def _is_plain_query(compiled: Compiled) -> bool:
    """Whether a statement is certain to leave nothing in its transaction, such as a lock or a setting."""
    if compiled not in _is_plain:
        # Only the ORM's final statement has what mappings and loader options add.
        queries = compiled.statement, getattr(compiled.compile_state, "statement", None)
        _is_plain[compiled] = all(_is_harmless(part) for query in queries for part in visitors.iterate(query))
    return _is_plain[compiled]


def _is_harmless(part: Any) -> bool:
    if any(getattr(part, name, None) for name in _TEXT_ATTRIBUTES):
        return False
    if isinstance(part, functions.Function) and (part.packagenames or part.name not in _PURE_FUNCTIONS):
        return False
    if isinstance(part, expression.ColumnClause) and part.is_literal and part.name not in ("*", "1"):
        return False
    # The ORM wraps elements in generated subclasses. Any other subclass may compile to anything.
    kind = next(base for base in type(part).__mro__ if not issubclass(base, annotation.Annotated))
    return issubclass(kind, expression.Select) or kind.__name__ in _HARMLESS.get(kind.__module__, "").split()


@event.listens_for(Session, "after_transaction_create")
def _note_transaction(session: Session, transaction: SessionTransaction) -> None:
    if transaction.origin is SessionTransactionOrigin.AUTOBEGIN and session in users:
        _readers[transaction] = True


@event.listens_for(Session, "after_transaction_end")
def _forget_transaction(_session: Session, transaction: SessionTransaction) -> None:
    _readers.pop(transaction, None)


@event.listens_for(Engine, "before_cursor_execute")
def _note_statement(
    connection: Connection, _cursor: Any, _sql: Any, _values: Any, context: Any, _: bool
) -> None:
    if (begun := transaction_of(connection)) is None or begun.session not in users:
        return
    users[begun.session].add_caller()  # it may have been given the session, or one of its rows
    if begun not in _readers:
        return
    if not (compiled := context and context.compiled) or isinstance(compiled.statement, _TEXT):
        _readers[begun] = False
        _executions.setdefault(connection, WeakSet()).add(context or connection)
    elif not _is_plain_query(compiled):
        _readers.pop(begun, None)


@event.listens_for(Engine, "after_cursor_execute")
def _note_result(connection: Connection, cursor: Any, _sql: Any, _values: Any, context: Any, _: bool) -> None:
    is_streamed = context and context.execution_options.get("stream_results")
    if (begun := transaction_of(connection)) and (is_streamed or not cursor.description):
        _readers.pop(begun, None)


def _patch_connections() -> None:
    # No event precedes the wait for a connection, or tells that a session has handed out its own.
    connect, hand_out = Engine.raw_connection, Session.connection

    @wraps(connect)
    def raw_connection(engine: Engine) -> Any:
        # Otherwise the event loop could wait for a connection that one of its own coroutines holds.
        if caller := current_branch():
            for reader in _readers.copy():
                with (its_users := users[reader.session]).lock:
                    if _readers.get(reader) and its_users.are_suspended(caller):
                        _release_if_scarce(reader)
        return connect(engine)

    @wraps(hand_out)
    def connection(session: Session, *args: Any, **kwargs: Any) -> Connection:
        handed_out = hand_out(session, *args, **kwargs)
        if begun := session.get_transaction():
            _readers.pop(begun, None)
        return handed_out

    Engine.raw_connection, Session.connection = raw_connection, connection  # type: ignore[method-assign,assignment]


_patch_connections()
