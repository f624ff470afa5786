"""Rejects a ``key`` or ``debounce_key`` that is a constant, but looks as if it referred to an argument."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Any

from chronosd.broker.tasks.options import KEY_OPTIONS
from chronosd.errors import InvalidTask

_PLACEHOLDER = re.compile(r"\{([^\W\d]\w*)([.\[!:][^{}]*)?\}")
_EFFECTS = {
    "key": "all these tasks share one key",
    "debounce_key": "calls with different arguments are merged",
}


def check_constant_keys(
    source: str,
    options: Mapping[str, Any],
    names: Collection[str],
    *,
    access: str = "",
    literals: Collection[Any] | None = None,
) -> None:
    """Raises InvalidTask for a ``key`` or ``debounce_key`` string that was probably meant to be dynamic.

    For example, ``key="user:{user_id}"`` is not filled in with an argument. The error suggests a lambda.

    Args:
        source: the handler or kind, for the message.
        names: the names of the task's arguments.
        access: how the lambda for a `Kind` reads an argument, as in ``args.{}``; empty for ``@handler``.
        literals: for the options of a call, the constants of the calling code. Any other key may be data,
            such as a customer's name, and is rejected only if it has an argument's name in braces.
    """
    for option in KEY_OPTIONS:
        value = options.get(option)
        if not isinstance(value, str) or not (value in names or _PLACEHOLDER.search(value)):
            continue
        is_written = literals is None or value in literals
        if is_written or any(match[1] in names for match in _PLACEHOLDER.finditer(value)):
            raise InvalidTask(
                f"{source}: {option}={value!r} is a constant, not an argument, so {_EFFECTS[option]};"
                f" write {option}={_lambda_for(value, names, access)}"
                f" (or, for this constant, lambda{' args' if access else ''}: {value!r})"
            )


def _lambda_for(value: str, names: Collection[str], access: str) -> str:
    read = (access or "{}").format
    if value in names:
        return f"lambda {'args' if access else value}: {read(value)}"
    used = dict.fromkeys(match[1] for match in _PLACEHOLDER.finditer(value))
    template = _PLACEHOLDER.sub(lambda match: f"{{{read(match[1])}{match[2] or ''}}}", value)
    text = f'lambda {"args" if access else ", ".join(used)}: f"{template}"'
    return f"{text}, using only the arguments ({', '.join(names)})" if names and used.keys() - names else text
