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
    Change("use Python before 3.14, or a library before its latest minor release"),
    Change("run a step between a caught error and its `raise`, and rely on the retry"),
    Change("have a fallback step after a failed step"),
    Change("let a step's `RetryIn` pass a `finally` or `with` block that has steps"),
    Change("use `lazy import` for a module that only some hosts can import"),
    Change("use `unique` or `debounce` with a `type` alias, `NewType`, sentinel or `frozendict`"),
    Change("enqueue by name, and a field has both a serializer and a validator"),
    Change("annotate a parameter with a union that has a sentinel"),
    Change("rely on `RateLimited` to stop other kinds or keys"),
    Change("set `janitor.max_completed` for daemons that serve different queues"),
    Change("catch `TaskNotFound` from `result` or `signal` for a task of Django's open transaction"),
    Change("rely on a plain `enqueue` in `atomic` to survive a failover of Redis"),
    Change("enqueue Django's own tasks inside `atomic`"),
    Change("use an ordered key inside `atomic`, without an outbox table or with several open databases"),
    Change(
        "leave changes in SQLAlchemy uncommitted at the end of a step,"
        " when setting `task.cursor`, or in a sync handler's `scoped_session`"
    ),
    Change("put a time limit of asyncio directly around a wait"),
    Change("enqueue to a server in Django's tests"),
    Change("set up logging under `if not logger.hasHandlers()`"),
    Change("use pyplot's current figure across tasks, or in a long-lived thread"),
    Change("return or enqueue a class of a union whose members have the same JSON"),
    Change("keep an enum member in a cursor, or return one from a step without a return type"),
    Change("apply `@handler` twice to one function for one kind"),
    Change("wait for a signal whose `type=` encrypts outside a model or dataclass"),
    Change("read `model_fields_set`, or compare a model's stored JSON as bytes"),
    Change("rerun a completed task with steps by `chronosd task run` in a script"),
    Change("have saved the name of a group of errors, or select tasks by a part of their id"),
    Change(
        "enter JSON in a command or the console with a repeated field, `true` for a number,"
        " or a signal's number that a float would round"
    ),
)
