"""chronosd with only the required keys, a server and a time limit."""

import os
import time
from pathlib import Path

import work

from chronosd import Client, handler


@handler
def computing(i: int) -> None:
    work.computing(i)


@handler
def waiting(i: int) -> None:
    work.waiting(i)


def enqueue(tasks):
    with Client(work.URL, timeout=60) as client:
        client.enqueue_many(function.bind(i) for function, i in tasks)


def results():
    """Runs the tasks one by one, and returns the instants at which `result` returned."""
    instants = []
    with Client(work.URL) as client:
        for i in range(work.LOAD.tasks):
            client.result(client.enqueue(waiting.bind(i), retention=60), timeout=work.LOAD.timeout_s)
            instants.append(time.monotonic())
    return instants


def command():
    name = f"d{os.getpid()}"  # a trial may start several daemons
    lines = [
        f"control_socket: {name}.sock",
        f"redis: {work.URL}",
        f"handlers: [{__name__}]",
        "queues: [default]",
    ]
    lines += [f"timeout: {work.LOAD.timeout_s}", *(option.replace("=", ": ") for option in work.LOAD.options)]
    Path(f"{name}.yaml").write_text("\n".join(lines))
    return ["chronosd", "run", "-c", f"{name}.yaml"]
