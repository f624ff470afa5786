"""Times the shapes of a workflow in the same way for every queue."""

import statistics
import time

ROUNDS = 31


def medians_ms(shapes):
    """From the call to the result. ``shapes`` has a function and its expected result by name.

    The shapes take turns, because the machine's speed varies. The first round only warms up.
    """
    times = {name: [] for name in shapes}
    for _ in range(ROUNDS + 1):
        for name, (run, expected) in shapes.items():
            began = time.perf_counter()
            result = run()
            times[name].append(time.perf_counter() - began)
            if result != expected:
                raise RuntimeError(f"{name}: expected {expected}, got {result}")
    return {name: round(1000 * statistics.median(took[1:]), 1) for name, took in times.items()}
