"""The backoff: how long a failed task waits for its next attempt."""

from __future__ import annotations

import random as _random
from collections.abc import Callable

FLOOR_S = 0.1
"""The shortest wait: a random wait of zero would retry in a tight loop."""

_MAX_EXPONENT = 60  # 2**60 exceeds every cap, and 2.0**1100 raises OverflowError


def backoff(
    retried: int,
    base_s: float,
    cap_s: float,
    jitter: float = 1.0,
    random: Callable[[], float] = _random.random,
) -> float:
    """Seconds to wait after a failure: ``min(base_s * 2**retried, cap_s)``, less a random part.

    ``retried`` is the number of failures, including this one, as chronos-go counts them.

    ``jitter`` is the share of the delay that is random, so that tasks that failed together, because a service
    was down, are not retried together. 1 is "full jitter", and 0.5 "equal jitter":
    https://aws.amazon.com/blogs/architecture/exponential-backoff-and-jitter/
    """
    exponent = min(max(retried, 0), _MAX_EXPONENT)
    return max(FLOOR_S, (1 - jitter + jitter * random()) * min(base_s * 2.0**exponent, cap_s))
