"""The shapes in DBOS, which runs them in the caller's process and stores them in PostgreSQL."""

import json
import os

from dbos import DBOS
from timing import medians_ms

DBOS(config={"name": "bench", "system_database_url": os.environ["BENCH_URL"], "log_level": "ERROR"})


@DBOS.step()
def step():
    return 1


@DBOS.workflow()
def one():
    return 1


@DBOS.workflow()
def steps(count):
    return sum(step() for _ in range(count))


@DBOS.workflow()
def parallel(count):
    handles = [DBOS.start_workflow(one) for _ in range(count)]
    return sum(handle.get_result() for handle in handles)


@DBOS.workflow()
def sequence(count):
    return sum(one() for _ in range(count))


if __name__ == "__main__":
    DBOS.launch()
    shapes = {
        "10 steps": (lambda: steps(10), 10),
        "100 children in parallel": (lambda: parallel(100), 100),
        "10 children in sequence": (lambda: sequence(10), 10),
        "100 children in sequence": (lambda: sequence(100), 100),
    }
    times = medians_ms(shapes)
    DBOS.destroy()
    print(json.dumps(times))
