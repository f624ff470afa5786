#!/usr/bin/env python3
"""Measures what large values and many waits cost, also in other checkouts, mostly as ratios of CPU time.

    python -m tests.bench.values [CHECKOUT...] [--only GROUP...]

objects   enqueues 5,000 models or dataclasses, or encodes them as a result / pydantic's dump and validation
digests   enqueues 10,000 dicts with `unique` or `debounce` / without
history   a worker with 1 kB of arguments and the history that `init` writes / without a history
atomic    enqueues inside Django's `atomic` on SQLite, with the commit / outside; and the heap's peak
waits     a gather of 100 subtasks / a Group; the status of a large task / a small one; waiting for a group
small     checks and encodes small arguments / the standard library's dumps and loads of two scalars

Up to 1.3.0, an enqueue inside `atomic` is sent at once.
"""

import argparse
import json
import os
import subprocess
import sys
from pathlib import Path

from tests.support.paths import CHECKOUT

CODE = Path(__file__).with_name("value_code")
GROUPS = ("objects", "digests", "history", "atomic", "waits", "small")


def measure(checkout: Path, group: str) -> dict[str, float]:
    """Runs one group of measurements with the package of a checkout, and returns its figures by name."""
    words = [sys.executable, str(CODE / ("waits.py" if group == "waits" else "large_values.py")), group]
    found = json.loads(subprocess.check_output(words, env=os.environ | {"PYTHONPATH": str(checkout)}))
    if not Path(found["package"]).is_relative_to(checkout):
        sys.exit(f"{checkout} is no checkout of chronosd: the measurement ran {found['package']}")
    return dict(found["figures"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("others", nargs="*", type=Path, metavar="CHECKOUT")
    parser.add_argument("--only", nargs="+", choices=GROUPS, default=GROUPS, metavar="GROUP")
    given = parser.parse_args()
    checkouts = [path.resolve() for path in (CHECKOUT, *given.others)]
    print(" " * 48, *(f"{checkout.name[-10:]:>10}" for checkout in checkouts))
    for group in given.only:
        columns = [measure(checkout, group) for checkout in checkouts]
        for name in columns[0]:
            print(f"{name:48}", *(f"{column[name]:10.2f}" for column in columns), flush=True)


if __name__ == "__main__":
    main()
