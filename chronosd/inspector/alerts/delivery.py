"""Delivers a message to the URLs of ``alerts.to``, with Apprise."""

from __future__ import annotations

import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from chronosd.config.alerts import key_of, services_of, without_log
from chronosd.config.command_line import command
from chronosd.config.schema import Config
from chronosd.inspector.alerts.message import Message, compose_test
from chronosd.ipc.alerts import PASS_S
from chronosd.wording import counted

MAX_LINES = 20
_SEND_S = PASS_S / 3
"""A pass may send two messages, one of them about an outage."""


def send_test(config: Config) -> dict[str, bool]:
    """Sends a test message to every URL. Returns by its key whether it has accepted. Raises ConfigError."""
    message = compose_test(config)
    positions = range(len(config.alerts.to) if config.alerts else 0)
    refusals = deliver(config, dict.fromkeys(positions, message))
    return {key_of(position): position not in refusals for position in positions}


def deliver(config: Config, messages: Mapping[int, Message]) -> dict[int, str]:
    """Sends each message to the URL at its position, all at once.

    Returns the positions of the URLs that have not accepted, each with a short reason, which may be empty.
    Raises ConfigError without Apprise.
    """
    services = services_of(config)
    footer = config.http.url if config.http and config.http.url else "For details: " + command("doctor")
    accepted: list[int] = []

    def send(position: int, service: Any) -> None:
        message = messages[position]
        with suppress(Exception):  # the error of a plug-in may quote the URL
            text = fit(message, footer, min(plugin.body_maxlen for plugin in service))
            if service.notify(text, message.title, notify_type=message.tone, body_format="text"):
                accepted.append(position)

    # daemon threads, because a chat that answers byte by byte never times out
    threads = [
        threading.Thread(target=send, args=(position, service), daemon=True)
        for position, service in enumerate(services)
        if position in messages and service is not None
    ]
    deadline = time.monotonic() + _SEND_S
    with without_log():
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(deadline - time.monotonic(), 0))
    return {position: "" for position in messages if position not in accepted}


def fit(message: Message, footer: str, max_bytes: int) -> str:
    """The lines that fit, but at least one; then the number of the others, and the footer."""
    for shown in range(min(len(message.lines), MAX_LINES), 0, -1):
        more = (
            [f"And {counted(len(message.lines) - shown, 'more problem')}."] if message.lines[shown:] else []
        )
        text = "\n".join([*message.lines[:shown], *more, footer])
        if len(f"{message.title}\r\n{text}".encode()) <= max_bytes:
            break
    return text
