"""In a separate ``celery beat``: makes the daemons' beat wait, and lets its own messages wait for Redis.

It never waits for the lease, so it sends whatever it would send without the daemons.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import threading
import time
import traceback
from contextlib import suppress
from typing import Any

from celery import signals

from chronosd.broker.commands import send
from chronosd.broker.tasks.beat import RENEW_S, lease_beat
from chronosd.contrib.celery import outages
from chronosd.errors import BrokerError, ChronosError
from chronosd.functions.default_client import default_client

NAME = "celery beat"
"""How its name as a leader begins."""

_RETRY_S = 2.0


def watch() -> None:
    """Called when the transport is imported. ``celery -q beat`` does that only for its first due task."""
    signals.beat_init.connect(handle_beat_init)
    if service_class := getattr(sys.modules.get("celery.beat"), "Service", None):
        for frame, _ in traceback.walk_stack(None):
            if frame.f_code.co_name == "start" and isinstance(frame.f_locals.get("self"), service_class):
                handle_beat_init(frame.f_locals["self"])
                return


def handle_beat_init(sender: Any, **_: Any) -> None:
    if "chronosd" not in str(sender.app.conf.broker_transport):
        return
    outages.always_wait(_wait_for_redis)
    name = f"{NAME} on {socket.gethostname()}, pid {os.getpid()}"

    def seize() -> None:
        with suppress(ChronosError):  # sending a task reports it
            core = default_client().core
            if not core.is_recording:
                key = core.namespace.beat(str(sender.app.main))
                core.drive(send(lease_beat(key, name, "seize", leader=name)))

    def renew() -> None:
        while not sender._is_stopped.wait(RENEW_S):
            seize()

    seize()
    threading.Thread(target=renew, name="chronosd-beat-lease", daemon=True).start()


def _wait_for_redis(error: BrokerError) -> None:
    logging.getLogger("celery.beat").error("beat waits for Redis: %s", error)
    time.sleep(_RETRY_S)
