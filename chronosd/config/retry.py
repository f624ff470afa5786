"""The backoff: how long a failed task waits for its next attempt."""

from __future__ import annotations

import random as _random
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from chronosd.config.schema import RetryConfig

FLOOR_S = 0.1
"""The shortest wait: a random wait of zero would retry in a tight loop."""

_MAX_EXPONENT = 60  # 2**60 exceeds every cap, and 2.0**1100 raises OverflowError

_JSON_KEYS = {"base": "retry_base_s", "cap": "retry_cap_s", "jitter": "retry_jitter"}
"""The name of each setting in ``check --json``."""


@dataclass(frozen=True, slots=True)
class RetryDelay:
    """The settings of a backoff, with which workers, the supervisor and ``check`` compute delays.

    The fields have the names of the keys of ``retry``, in chronos.yaml and in a declaration.
    """

    base: float = 5.0
    """The base of the exponential backoff, in seconds. The first retry waits up to twice this long."""
    cap: float = 900.0
    """The longest delay, in seconds."""
    jitter: float = 1.0
    """The share of the delay that is random, so that tasks that failed together are not retried together.

    1 is "full jitter", and 0.5 "equal jitter":
    https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/
    """

    @classmethod
    def of(cls, section: RetryConfig) -> RetryDelay:
        """Returns the settings of a section ``retry`` of chronos.yaml."""
        return cls(**dict(section))

    def with_settings(self, settings: Mapping[str, float]) -> RetryDelay:
        """Returns a copy in which ``settings`` override the fields of the same names.

        A new ``base`` above the current cap raises the cap too, so that it takes effect, unless ``cap`` is
        also given.
        """
        inherited_cap = max(self.cap, settings.get("base", 0.0))
        return replace(self, **{"cap": inherited_cap, **settings})

    def draw_s(self, failures: int, random: Callable[[], float] = _random.random) -> float:
        """Returns the delay after a failure: ``min(base * 2**failures, cap)``, less a random share.

        That share is at most ``jitter``. ``failures`` includes the latest failure, as in chronos-go.
        """
        return max(FLOOR_S, (1 - self.jitter + self.jitter * random()) * self.longest_s(failures))

    def longest_s(self, failures: int) -> float:
        """Returns the longest delay that `draw_s` can return for this number of failures."""
        exponent = min(max(failures, 0), _MAX_EXPONENT)
        return max(FLOOR_S, min(self.base * 2.0**exponent, self.cap))

    def longest_total_s(self, retries: int) -> float:
        """Returns the longest time that a task can wait for all its retries."""
        growing = min(retries, 100)  # max_retry may be billions
        at_cap_s = (retries - growing) * self.longest_s(retries)
        return at_cap_s + sum(map(self.longest_s, range(1, growing + 1)))

    def mean_total_s(self, retries: int) -> float:
        """Estimates how long a task waits for all its retries, on average."""
        return self.longest_total_s(retries) * (1 - self.jitter / 2)

    def to_json(self) -> dict[str, float]:
        """Returns the settings as ``check --json`` prints them for a handler."""
        return {_JSON_KEYS[name]: value for name, value in asdict(self).items()}

    @classmethod
    def from_json(cls, handler: Mapping[str, Any]) -> RetryDelay:
        """Reads the backoff settings from one handler's object in the output of ``check --json``."""
        return cls(**{name: handler[key] for name, key in _JSON_KEYS.items()})

    def to_report(self, top_level: RetryDelay) -> dict[str, Any]:
        """Returns the settings that differ from ``top_level``, for a worker's report to the supervisor.

        Base and cap are sent as the pair ``backoff``, and any other setting under its own name. The form is
        compact, because the report's size is limited, and an application with many kinds could exceed it.
        """
        report = {name: value for name, value in asdict(self).items() if value != getattr(top_level, name)}
        if report.keys() & {"base", "cap"}:
            report["backoff"] = [report.pop("base", self.base), report.pop("cap", self.cap)]
        return report

    def with_report(self, report: Mapping[str, Any]) -> RetryDelay:
        """Returns a copy updated from a worker's report of one kind's backoff; the inverse of `to_report`."""
        settings = {field.name: report[field.name] for field in fields(self) if field.name in report}
        if "backoff" in report:
            settings["base"], settings["cap"] = report["backoff"]
        return replace(self, **settings)


DEFAULT_RETRY_DELAY = RetryDelay()
