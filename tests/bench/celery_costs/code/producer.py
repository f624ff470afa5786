"""`python -m producer ARGUMENTS` calls `delay` on request, with the same seeded arguments in every run.

For each line `cpu CALLS` or `bytecodes CALLS` of its input, it prints the seconds or bytecodes per call.
"""

import sys
import time
from base64 import b64encode
from collections.abc import Callable
from functools import partial
from pydoc_data.topics import topics
from random import Random

from celery.utils import nodenames
from shop import confirm, notify

random = Random(0)
PROSE = " ".join((topics["objects"] + topics["execmodel"]).split())[:10_000]
"""From Python's language reference."""


def keywords() -> dict[str, object]:
    return {
        "user_id": random.randrange(10**6),
        "email": f"customer{random.randrange(10**6)}@example.com",
        "template": "order_confirmation",
        "subject": f"Your order {random.randrange(10**8)} has been shipped",
        "urgent": False,
    }


def row() -> dict[str, object]:
    return {
        "id": random.randrange(10**6),
        "sku": f"SKU-{random.randrange(10**5):05}",
        "quantity": random.randrange(1, 10),
        "price": random.randrange(10**4) / 100,
    }


NEW_CALL = {
    "integer": lambda: partial(notify.delay, random.randrange(10**6)),
    "long-names": lambda: partial(confirm.delay, random.randrange(10**6)),
    "keywords": lambda: partial(notify.delay, **keywords()),
    "rows": lambda: partial(notify.delay, [row() for _ in range(30)]),
    "prose": lambda: partial(notify.delay, PROSE),
    "base64": lambda: partial(notify.delay, b64encode(random.randbytes(7_500)).decode()),
}


def cpu_s(calls: list[Callable[[], object]]) -> float:
    began_s = time.process_time()
    for call in calls:
        call()
    return time.process_time() - began_s


def bytecodes(calls: list[Callable[[], object]]) -> int:
    from counted import bytecodes_of  # imports chronosd, which Celery's producer otherwise lacks

    return sum(map(bytecodes_of, calls))


METERS = {"cpu": cpu_s, "bytecodes": bytecodes}

if __name__ == "__main__":
    host = "shop-web-7d9f8b6c54-x2k9q" if sys.argv[1] == "long-names" else "web-1"
    nodenames.gethostname = lambda: host  # each message names its sender
    for line in sys.stdin:
        meter, count = line.split()
        calls = [NEW_CALL[sys.argv[1]]() for _ in range(int(count))]
        print(METERS[meter](calls) / len(calls), flush=True)
