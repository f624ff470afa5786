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
    Change("list `option-ignored` in `alerts.ignore`"),
    Change("rerun a task so that it calls a step whose error the handler has collected"),
)
