#!/usr/bin/env python3
"""How long a healthy task waits while sync tasks hang until they are killed.

    python -m tests.bench.outage [--hung N] [--workers N] [--timeout S] [--seconds S] [--new-kind] [--json]
                                 [CHECKOUT...]

The daemon has default settings, except for the timeout and for retries without a backoff. A kind first works,
and then hangs; its tasks reach their last attempts after two timeouts. Meanwhile an empty task is enqueued
ten times a second, in the same queue. A task that has not started at the end counts with its wait so far.

With ``--new-kind`` the kind has never worked, so ``concurrency: auto`` starts its first attempts slowly.

Prints the longest wait without hung tasks, with them, and with them under each other checkout, such as one of
0.7.0; each also as a ratio to the wait under this checkout. Exit code 1 if that wait is a second or more.
"""

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.cli.toolkit.private_daemon import home
from chronosd.client.client import Client
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import wait_until

HANDLERS = """
import time
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

def hang(task):
    ledger.write("hang", task.id, task.attempt)
    time.sleep(task.args["seconds"])
    ledger.write("end", task.id)

def healthy(task):
    ledger.write("start", task.id)
"""
LIMIT_S = 1.0
_EVERY_S = 0.1
_LAST_ATTEMPT = 3
_WORKING = 200


def measure(checkout: Path, hung: int, args: argparse.Namespace) -> dict[str, Any]:
    """Runs the daemon of a checkout. Returns the longest wait, and how many last attempts have started."""
    config = {
        "workers": args.workers,
        "concurrency": "auto",
        "handlers": {"hang": "handlers:hang", "healthy": "handlers:healthy"},
        "timeout": f"{args.timeout}s",
        "retry": {"base": "10ms", "cap": "10ms"},
        "log": {"format": "json"},
    }
    launcher = ["env", f"PYTHONPATH={checkout}", sys.executable, "-m", "chronosd"]
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-outage-") as tmp,
        EmbeddedServer(Path(tmp) / "state") as server,
        Client(server.url, namespace="outage") as client,
        Daemon(Path(tmp), redis_url=server.url, namespace="outage", config=config, handlers=HANDLERS) as one,
    ):
        one.start(launcher=launcher)
        if not args.new_kind:
            client.enqueue_many([("hang", {"seconds": 0.05})] * _WORKING)
            wait_until(lambda: len(one.ledger.ends()) == _WORKING, what="the tasks before the outage")
        for _ in range(hung):
            client.enqueue("hang", {"seconds": 86400})
        sent_ns, until = {}, time.monotonic() + (args.seconds if hung else args.timeout)
        while time.monotonic() < until:
            now_ns = time.monotonic_ns()
            sent_ns[client.enqueue("healthy", {}).id] = now_ns
            time.sleep(_EVERY_S)
        started_ns = {entry.id: entry.at_ns for entry in reversed(one.ledger.entries("start"))}
        end_ns = time.monotonic_ns()
        return {
            "longest_wait_s": max(started_ns.get(task, end_ns) - at for task, at in sent_ns.items()) / 1e9,
            "not_started": len(sent_ns.keys() - started_ns.keys()),
            "last_attempts": sum(entry.attempt == _LAST_ATTEMPT for entry in one.ledger.entries("hang")),
        }


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("checkouts", nargs="*", type=Path, metavar="CHECKOUT")
    parser.add_argument("--hung", type=int, default=20)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--timeout", type=float, default=8.0)
    parser.add_argument("--seconds", type=float, default=75.0)
    parser.add_argument("--new-kind", action="store_true")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    own = Path(home("chronosd"))
    rows = {"no hung tasks": measure(own, 0, args), "this checkout": measure(own, args.hung, args)}
    if not rows["this checkout"]["last_attempts"]:
        raise SystemExit("no last attempt has started; raise --seconds")
    rows |= {str(checkout): measure(checkout.resolve(), args.hung, args) for checkout in args.checkouts}
    own_s = rows["this checkout"]["longest_wait_s"]
    for row in rows.values():
        row["ratio"] = row["longest_wait_s"] / own_s
    if args.json:
        print(json.dumps(rows))
    else:
        for name, row in rows.items():
            print(
                f"{name}: longest wait {row['longest_wait_s']:.3f} s, ratio {row['ratio']:.2f};"
                f" {row['not_started']} not started, {row['last_attempts']} last attempts"
            )
    return 0 if own_s < LIMIT_S else 1


if __name__ == "__main__":
    sys.exit(main())
