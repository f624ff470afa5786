"""The shapes that Celery has, with its default pool, and Redis as broker and result backend."""

import json
import os

from celery import Celery, chain, group
from timing import medians_ms

app = Celery("bench", broker=os.environ["BENCH_URL"], backend=os.environ["BENCH_URL"])


@app.task(name="one")
def one():
    return 1


if __name__ == "__main__":
    shapes = {
        "100 children in parallel": (lambda: sum(group(one.si() for _ in range(100))().get(60)), 100),
        "a chain of 10": (lambda: chain(one.si() for _ in range(10))().get(60), 1),
    }
    print(json.dumps(medians_ms(shapes)))
