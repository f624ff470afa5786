"""Commit callbacks that run only if the database has really kept the work before them.

Django also runs a callback after ``savepoint_rollback`` to a savepoint that no ``atomic`` block has made, and
after PostgreSQL has answered COMMIT with a rollback. It skips all later callbacks if one raises.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import chain, zip_longest
from typing import Any, Final, NamedTuple

from django.db import connections

type Hook = tuple[set[str], Callable[[], None], bool]
"""An item of a connection's ``run_on_commit``: the savepoints whose rollback drops it, and its callback."""

_IN_ERROR: Final = 3
"""libpq's status of a transaction in which a statement has failed. A lost connection has the next."""

_errors: ContextVar[list[Exception] | None] = ContextVar("chronosd_commit_errors", default=None)
"""The errors to raise once the running commit callbacks have ended; None if none are running."""


class _Savepoints:
    """Follows the savepoints of a connection from its first callback on.

    Their names do not tell their order, because ``clean_savepoints`` lets Django use a name again.
    """

    def __init__(self, connection: Any) -> None:
        self.made = 0
        self._connection = connection
        self._open: list[tuple[object, int]] = []
        connection._savepoint, connection._savepoint_commit = self._make, self._release
        connection._savepoint_rollback, connection._commit = self._roll_back, self._commit

    def number_of(self, name: object) -> int:
        """Returns the value of `made` after the newest savepoint with this name; 0 for an earlier one."""
        return next((number for own, number in reversed(self._open) if own == name), 0)

    def _make(self, name: str) -> None:
        type(self._connection)._savepoint(self._connection, name)
        self.made += 1
        self._open.append((name, self.made))

    def _release(self, name: str) -> None:
        type(self._connection)._savepoint_commit(self._connection, name)
        self._forget_from(self.number_of(name))

    def _roll_back(self, name: str) -> None:
        type(self._connection)._savepoint_rollback(self._connection, name)
        self._forget_from(self.number_of(name) + 1)

    def _forget_from(self, number: int) -> None:
        while self._open and self._open[-1][1] >= number:
            self._open.pop()

    def _commit(self) -> Any:
        connection = self._connection
        self._open.clear()
        if _is_aborted(connection):
            connection.run_on_commit = [entry for entry in connection.run_on_commit if not _is_own(entry[1])]
        return type(connection)._commit(connection)


class _EarlierSavepoints(set[str]):
    """All savepoints that a connection has made so far."""

    def __init__(self, savepoints: _Savepoints) -> None:
        self._savepoints, self._newest = savepoints, savepoints.made

    def __contains__(self, name: object) -> bool:
        return self._savepoints.number_of(name) <= self._newest


def hook(alias: str, callback: Callable[[], None]) -> Hook:
    """Returns a commit callback for the open transaction, which any rollback of this moment drops."""
    connection = connections[alias]
    if not hasattr(connection, "_chronosd_savepoints"):
        connection._chronosd_savepoints = _Savepoints(connection)
    return _EarlierSavepoints(connection._chronosd_savepoints), callback, False


def _is_aborted(connection: Any) -> bool:
    is_open = connection.vendor == "postgresql" and connection.connection is not None
    return is_open and bool(connection.connection.info.transaction_status >= _IN_ERROR)


def _is_own(callback: object) -> bool:
    function = callback.func if isinstance(callback, partial) else callback
    return str(getattr(function, "__module__", "")).startswith("chronosd.contrib.django.")


class Overtaken(NamedTuple):
    """A run of the application's callbacks in a connection's ``run_on_commit``."""

    start: int
    end: int
    last_hook: object


def on_commit_first(callback: Callable[[], None], alias: str, known: Overtaken | None) -> Overtaken | None:
    """Registers a commit callback ahead of the application's, because Django skips those after an error.

    It stays behind chronosd's other callbacks, so that tasks keep their order. Returns the callbacks that it
    has overtaken. The next call gets them as ``known``, or a long transaction would take quadratic time.
    """
    hooks = (connection := connections[alias]).run_on_commit
    if "run_and_clear_commit_hooks" not in vars(connection):
        connection.run_and_clear_commit_hooks = partial(_run_callbacks, connection)
    position = len(hooks)
    while position and not _is_own((previous := hooks[position - 1])[1]):
        # A rollback to a savepoint may have moved or removed the known callbacks.
        is_known = known and position == known.end and previous is known.last_hook
        position = known.start if known and is_known else position - 1
    hooks.insert(position, hook(alias, callback))
    return Overtaken(position + 1, len(hooks), hooks[-1]) if position + 1 < len(hooks) else None


def _run_callbacks(connection: Any) -> None:
    errors: list[Exception] = []
    token = _errors.set(errors)
    try:
        type(connection).run_and_clear_commit_hooks(connection)
    finally:
        _errors.reset(token)
    if errors:
        raise errors[0]


@contextmanager
def raising_after_callbacks() -> Iterator[None]:
    """Holds back the error of a callback of `on_commit_first` until the later callbacks have run."""
    try:
        yield
    except Exception as error:
        if (errors := _errors.get()) is None:
            raise
        errors.append(error)


def position_of(method: object, alias: str) -> int | None:
    """Returns where a connection has the commit callback that calls ``method``; None if it has none."""
    hooks = (connection := connections[alias]).run_on_commit
    # A transaction mostly asks for its tasks in turn, so the search spreads from the previous result.
    start = min(getattr(connection, "_chronosd_position", len(hooks)), len(hooks) - 1)
    pairs = zip_longest(range(start, -1, -1), range(start + 1, len(hooks)), fillvalue=start)
    for position in chain.from_iterable(pairs):
        if getattr(hooks[position][1], "func", None) == method:
            connection._chronosd_position = position
            return position
    return None


def in_transaction() -> list[str]:
    """Returns the aliases of the databases that are in an ``atomic`` block.

    The block around a ``TestCase`` does not count, because it never commits.
    """
    return [
        connection.alias
        for connection in connections.all(initialized_only=True)
        if any(not block._from_testcase for block in connection.atomic_blocks)
    ]


def is_in_test_case(connection: Any) -> bool:
    """Whether the connection is in the ``atomic`` block around a ``TestCase``."""
    return any(block._from_testcase for block in connection.atomic_blocks)


def is_broken(connection: Any) -> bool:
    """Whether the connection's innermost ``atomic`` block can only be rolled back."""
    return bool(connection.needs_rollback) or _is_aborted(connection)


def can_commit(connection: Any) -> bool:
    """Whether the connection's open ``atomic`` block, if it has one, may still run its commit callbacks."""
    if not connection.in_atomic_block:
        return True
    # `commit_on_exit` is False without autocommit
    return bool(connection.commit_on_exit) and not (is_broken(connection) or is_in_test_case(connection))
