"""Sorts and filters the rows of a table as the URL asks: ``?sort=pending&filter=mail``."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar
from urllib.parse import urlencode

Sortable = TypeVar("Sortable")

Columns = Mapping[str, tuple[str, Callable[[Sortable], float]]]
"""The numeric columns by their name in the URL: the heading, and the value of a row."""


@dataclass(frozen=True, slots=True)
class Table(Generic[Sortable]):
    """The rows that match the filter, in order."""

    rows: list[Sortable]
    headings: dict[str, str]
    """Of the numeric columns, by name."""
    sort: str
    """A numeric column, with the highest value first; or ``name``."""
    filter: str
    hours: str
    at: str = ""
    """The time of the deployment that a column compares."""

    def link(self, **changes: str) -> str:
        """The query of the same page with other parameters."""
        query = {"hours": self.hours, "at": self.at, "sort": self.sort, "filter": self.filter, **changes}
        return f"?{urlencode({name: value for name, value in query.items() if value})}"


def table(
    rows: Iterable[Sortable],
    name_of: Callable[[Sortable], str],
    columns: Columns[Sortable],
    asked: Mapping[str, str],
    default: str = "name",
) -> Table[Sortable]:
    """Keeps the rows whose name contains the filter, ignoring case. Rows with equal values sort by name."""
    text, sort = asked.get("filter", "").strip(), asked.get("sort", "")
    sort = sort if sort == "name" or sort in columns else default
    kept = sorted((row for row in rows if text.casefold() in name_of(row).casefold()), key=name_of)
    if sort in columns:
        kept.sort(key=columns[sort][1], reverse=True)
    headings = {name: heading for name, (heading, _) in columns.items()}
    return Table(kept, headings, sort, text, asked.get("hours", ""), asked.get("at", ""))
