"""A process that sends and inspects the probe's tasks, without importing the probe.

Each line of its input is JSON with the name of a function and its arguments. It prints the function's result
as JSON.
"""

import json
import sys
from pathlib import Path

from celery import Celery

app = Celery("producer")


def send(name, **options):
    app.send_task(f"shop.{name}", **options)


def terminate(task_id):
    app.control.revoke(task_id, terminate=True)


def outcome(task_id):
    stored = app.backend.get_task_meta(task_id, cache=False)
    return type(stored["result"]).__name__ if stored["status"] == "FAILURE" else stored["status"]


if __name__ == "__main__":
    app.conf.update(json.loads(Path("celery.json").read_text()))
    for line in sys.stdin:
        function, arguments = json.loads(line)
        print(json.dumps(globals()[function](**arguments)), flush=True)
