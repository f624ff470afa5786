"""The intended differences from the previous release: one row for each row of the table in upgrading.md."""

from typing import NamedTuple


class Change(NamedTuple):
    step: str
    """The first cell of its row in upgrading.md."""
    declared: tuple[str, ...] = ()
    """Regular expressions for the lines that `surface.breaks` reports for declared.txt."""
    observed: tuple[str, ...] = ()
    """The same for observed.txt. A change of behaviour may have no such line in either file."""


CHANGES = (
    Change("have an outbox table on PostgreSQL or SQLite"),
    Change("call the default client, `task.client` or `aenqueue` inside Django's `atomic`"),
    Change("count a view's queries, with an outbox table"),
    Change("enqueue inside `atomic` without an outbox table, or with several open databases"),
    Change("keep an ORM object, or a scoped session's `info` or `bind`, for later tasks"),
    Change("use a `scoped_session` or `async_scoped_session` in async handlers"),
    Change("rely on an inline task to roll back your test's session"),
    Change("catch a step's error, run another step, and then have plain code that can fail twice"),
    Change("pass or return SQLModel table rows"),
    Change("have a logging handler, and want its lines in the daemon's log too"),
    Change("use a library that calls `hasHandlers()`"),
    Change("test `root.handlers`, or call `hasHandlers()` after `basicConfig`"),
    Change("have a custom formatter on a handler whose lines are not stored, such as a pager's"),
    Change("call `basicConfig` with `level` or `stream`, or before your own set-up"),
    Change("silence the root logger with a `NullHandler`"),
    Change("start a shared process in an async handler, and read its pipes"),
    Change("declare one function twice for one kind, with different options or schedules"),
    Change("decorate an async handler with a plain wrapper that starts an event loop indirectly"),
    Change("return a generator from a handler whose result is not kept"),
    Change("declare a schedule both here and in chronos-go 1.4 or later"),
    Change("call `task.run` or `task.first` in a task with a key or priority"),
    Change("end holds with `queue resume` or `Inspector.resume`"),
    Change("run `check --stored` before removing a queue that has tasks"),
    Change("pause a key for 0 or less with `queue pause`"),
    Change("run `task cancel --force` from a script on a terminal"),
)
