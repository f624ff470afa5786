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
    Change(
        "have a logging handler, give structlog processors or a logger factory, or run an in-process `Worker`"
    ),
    Change("give structlog only a logger factory, or use `wrap_logger`"),
    Change("log with Flask's `app.logger`"),
    Change("put a mask on `root.handlers` without adding a handler"),
    Change("have a handler for ERROR or higher, such as a pager or Django's `mail_admins`, and no other"),
    Change("call `basicConfig` with a `format`"),
    Change("keep a scoped session's `Session()`, and leave its changes for a later task to commit"),
    Change("rely on `set_config` or `pg_notify` in SQL text across `to_thread` calls"),
    Change("use Django's outbox in a database other than `default`"),
    Change("rerun a task so that it calls a step whose error or timeout the handler has collected"),
    Change("yield or emit after a use of `task.cursor`"),
    Change("emit more than 524,288 pieces in one task"),
    Change("rely on `emit` to stop a cancelled sync step"),
    Change("emit during a step from a callback, as with `call_soon_threadsafe`"),
    Change("return a generator from a handler, or an iterator from one that is annotated as `Iterator`"),
    Change("import the type of a generator's pieces only under `TYPE_CHECKING`"),
    Change("call `assert_idempotent` on a handler with output"),
    Change("inspect or rerun cancelled tasks that have a `retention`"),
    Change("expect `cancel` to delete a queued task that has output"),
    Change("catch both `TaskFailed` and `TaskNotFound` from `result` or `stream`"),
    Change('compare the event `end` with `"archived"` or `null`'),
    Change("rely on `stream` raising `BrokerUnavailable` after 2 s"),
    Change("share a queue's `rate_limit` between keys whose tasks have a `cost`"),
    Change("want to set a `burst`"),
    Change("give a key or kind a `rate_limit` over several days, such as `150000/30d`"),
)
