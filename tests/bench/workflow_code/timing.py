"""Times the shapes of a workflow in the same way for every queue."""

import statistics
import time

ROUNDS = 11


def median_ms(run, expected):
    """From the call to the result, after one round that warms up."""
    times = []
    for _ in range(ROUNDS + 1):
        began = time.perf_counter()
        result = run()
        times.append(time.perf_counter() - began)
        if result != expected:
            raise RuntimeError(f"expected {expected}, got {result}")
    return round(1000 * statistics.median(times[1:]), 1)
