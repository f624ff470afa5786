"""Lets the messages that a task sends wait out a short outage of Redis, such as a failover.

They include its retry and the next step of its chain, which Celery does not send again after an error.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from chronosd.client.client import Client
from chronosd.errors import BrokerUnavailable
from chronosd.functions.default_client import default_client
from chronosd.task import running_task

PATIENCE_S = 60.0
PAUSE_S = 0.2

_patient_client: Client | None = None


def use(client: Client) -> None:
    """Sets the client for this worker's tasks. Its timeout is `PATIENCE_S`."""
    global _patient_client
    _patient_client = client


def sending_client() -> Client:
    """The client for a message. Only a client can safely repeat a call whose reply is missing."""
    return _patient_client if _patient_client and running_task.get() else default_client()


def waiting_out(call: Callable[[], object]) -> None:
    """In a task, repeats a call while it does not reach Redis. Raises BrokerError."""
    until = time.monotonic() + (PATIENCE_S if running_task.get() else 0.0)
    while True:
        try:
            call()
            return
        except BrokerUnavailable as error:
            if error.maybe_enqueued or time.monotonic() >= until:
                raise
        time.sleep(PAUSE_S)
