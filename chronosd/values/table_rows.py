"""Writes and reads the rows of SQLModel's tables, which are pydantic models that break two of its rules.

A row that a commit has expired is written without its fields, and a table's ``__init__`` validates nothing.
"""

from itertools import islice
from typing import Any, Final

from chronosd.errors import InvalidTask
from chronosd.values.payload_checks import classes_in, error_line, walk

_QUICK_PARTS: Final = 5000


def is_table(cls: Any) -> bool:
    """Whether a class is a table of SQLModel."""
    return hasattr(cls, "__pydantic_fields__") and bool(getattr(cls, "model_config", {}).get("table"))


def load_rows(value: Any, name: str, max_parts: int) -> None:
    """Loads the expired fields of the rows in a value. Raises InvalidTask if a row cannot load one."""
    classes = classes_in(value, _QUICK_PARTS)  # None for a row whose relationships lead back to it
    if classes is not None and not any(map(is_table, classes)):
        return
    for path, part in islice(walk(value, name), max_parts):
        for field in type(part).model_fields if is_table(type(part)) else ():
            try:
                getattr(part, field)
            except Exception as error:  # as when its session is closed or async
                advice = "refresh the row after the commit, or set expire_on_commit=False"
                raise InvalidTask(f"{path}.{field} is not loaded; {advice} ({error_line(error)})") from None


def row_of(table: Any, fields: dict[str, Any]) -> Any:
    """Builds a row from decoded JSON. Raises pydantic's ValidationError."""
    # `model_validate` would take the dict's method `items` for a relationship of that name.
    blank = table.__new__(table)
    table.__pydantic_validator__.validate_python(fields, strict=False, self_instance=blank)
    return table(**{name: value for name, value in blank if name in blank.model_fields_set})
