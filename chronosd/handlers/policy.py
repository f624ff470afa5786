"""The timeout and retry policy of a handler, as code declares it."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, fields
from datetime import timedelta
from typing import Any, TypedDict

from chronosd.broker.tasks.options import time_limit_s
from chronosd.errors import InvalidTask

ExceptionTypes = tuple[type[BaseException], ...]


class Backoff(TypedDict, total=False):
    """The wait before a retry is ``min(base * 2**failures, cap)``, less a random part."""

    base: str | float | timedelta
    cap: str | float | timedelta
    jitter: float
    """The share of the wait that is random, from 0 (exact delays) to 1."""


class PolicyOptions(TypedDict, total=False):
    """Options that workers apply. They are not stored with a task, and an entry under ``handlers`` wins."""

    timeout: str | float | timedelta | None
    """Time limit per attempt, unless the call has its own. None means ``timeout`` of chronos.yaml, which is
    30 minutes by default."""
    retry: Backoff | None
    """The backoff, such as ``{"base": "1s", "cap": "1m"}``; default: ``retry`` of chronos.yaml."""
    retry_on: type[BaseException] | ExceptionTypes | None
    """The exceptions that are retried; others archive the task. A timeout counts as TimeoutError."""


@dataclass(frozen=True, slots=True)
class AttemptPolicy:
    """Validated `PolicyOptions`, in seconds. None where an option is not set."""

    timeout: float | None = None
    retry_base: float | None = None
    retry_cap: float | None = None
    retry_on: ExceptionTypes | None = None
    retry_jitter: float | None = None

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> AttemptPolicy:
        """Raises InvalidTask."""
        retry = {} if options.get("retry") is None else options["retry"]
        if not isinstance(retry, Mapping) or retry.keys() - Backoff.__annotations__:
            hint = "; use max_retry to set the number of retries" if isinstance(retry, int) else ""
            raise InvalidTask(
                f'retry: must look like {{"base": "5s", "cap": "15m", "jitter": 1}} (got {retry!r}){hint}'
            )
        base, cap = _seconds("retry.base", retry.get("base")), _seconds("retry.cap", retry.get("cap"))
        if base and cap and base > cap:
            raise InvalidTask("retry.base: must not be longer than cap")
        retry_on = None if options.get("retry_on") is None else _exception_types(options["retry_on"])
        jitter = None if retry.get("jitter") is None else _jitter(retry["jitter"])
        return cls(_seconds("timeout", options.get("timeout")), base, cap, retry_on, jitter)

    @property
    def settings(self) -> dict[str, Any]:
        """The fields that are set. `Handler` has fields of the same names."""
        return {
            setting.name: value
            for setting in fields(self)
            if (value := getattr(self, setting.name)) is not None
        }


def is_exception_type(value: Any) -> bool:
    """Whether ``except`` accepts it."""
    return isinstance(value, type) and issubclass(value, BaseException)


def matches(error: BaseException, types: ExceptionTypes) -> bool:
    """Whether an exception, or any exception in a group, has one of the types. Never raises."""
    try:
        if isinstance(error, BaseExceptionGroup):
            return error.subgroup(types) is not None
        return isinstance(error, types)
    except BaseException:  # both may run code of the exception's class
        return False


def _exception_types(value: Any) -> ExceptionTypes:
    types = tuple(value) if isinstance(value, tuple | list) else (value,)
    if not all(map(is_exception_type, types)):
        raise InvalidTask(f"retry_on: must be a tuple of exception classes (got {ascii(value)[:100]})")
    return types


def _jitter(value: Any) -> float:
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 <= value <= 1:
        raise InvalidTask(f"retry.jitter: must be a number from 0 to 1 (got {ascii(value)[:100]})")
    return float(value)


def _seconds(option: str, value: Any) -> float | None:
    return None if value is None else time_limit_s(option, value)
