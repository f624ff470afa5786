"""Sends messages with Apprise, in an interpreter of its own, which `delivery` starts.

A tracer records the URL of each HTTP request, and these URLs are secrets. Tracers install themselves through
``sitecustomize`` or a ``.pth`` file, so the interpreter runs neither. It may therefore not find chronosd,
and this module imports nothing of it.
"""

from __future__ import annotations

import json
import logging
import os
import smtplib
import socket
import ssl
import sys
import threading
import time
from collections.abc import Sequence
from contextvars import ContextVar
from importlib import import_module
from typing import Any, NoReturn, TypedDict

_CAUSES = {
    ssl.SSLCertVerificationError: "invalid certificate",
    ssl.SSLError: "TLS error",
    TimeoutError: "timeout",
    socket.gaierror: "unknown host",
    ConnectionRefusedError: "connection refused",
    ConnectionError: "connection lost",
}
"""The short reason that is reported for each type of exception; subclasses come first."""

_INCIDENT_SERVICES = ("Jira", "Opsgenie", "Pager Duty")
"""Apprise's names of the services in which a message opens an incident."""

_reasons: ContextVar[list[str]] = ContextVar("reasons")
"""The reasons of the failures that occurred while the current thread sent its notification."""


class Notification(TypedDict):
    """A message for one URL."""

    url: str
    title: str
    tone: str
    texts: list[str]
    """Alternative versions of the message's body, the longest first."""


def main(
    notifications: Sequence[Notification], limit_s: float, certificate_hooks: Sequence[str] = ()
) -> NoReturn:
    """Sends all notifications at once, prints a JSON list with the result of `send` for each, and exits."""
    deadline = time.monotonic() + limit_s
    answer = os.dup(1)
    os.dup2(2, 1)  # a plug-in may print
    for hook in map(import_module, certificate_hooks):
        if hasattr(hook, "inject_into_ssl"):
            hook.inject_into_ssl()
    _observe_failures()
    results: list[str | None] = ["timeout"] * len(notifications)

    def run(index: int) -> None:
        results[index] = send(notifications[index])

    threads = [threading.Thread(target=run, args=(index,)) for index in range(len(notifications))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(deadline - time.monotonic(), 0))
    try:
        os.write(answer, json.dumps(results).encode())
    finally:
        os._exit(0)  # ends the threads too: a chat that answers byte by byte never times out


def send(notification: Notification) -> str | None:
    """Sends one notification.

    Returns None if the URL has accepted the message, and otherwise the reason, which may be empty.
    """
    reasons: list[str] = []
    _reasons.set(reasons)
    try:
        if _notify(notification):
            return None
    except Exception as error:
        _note(_reason_of(error))
    return reasons[-1] if reasons else ""


def _notify(notification: Notification) -> bool:
    import apprise

    # without the empty URLs, a chat would load an icon from Apprise's site for each message
    asset = apprise.AppriseAsset(image_url_mask="", image_url_logo="", async_mode=False)
    service = apprise.Apprise(asset=asset)
    if not service.add(notification["url"]):
        _note("invalid URL")
        return False
    plugin = service[0]
    if plugin.overflow_mode == apprise.OverflowMode.UPSTREAM:
        # a service may refuse a long message, however often it is sent
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
    tone = _tone_for(plugin, notification["tone"])
    if tone is None:
        return True
    text = _text_for(plugin, notification)
    return bool(service.notify(text, notification["title"], notify_type=tone, body_format="text"))


def _tone_for(plugin: Any, tone: str) -> str | None:
    """Returns the Apprise type with which to send a message; None if the service must not get it."""
    if str(plugin.service_name) not in _INCIDENT_SERVICES:
        return tone
    if tone == "success" and getattr(plugin, "action", "new") in ("new", "trigger"):
        return None  # the end of a problem would open another incident
    return "warning" if tone == "info" else tone  # Opsgenie's plug-in drops an info without an open incident


def _text_for(plugin: Any, notification: Notification) -> str:
    """Returns the longest version of the body that fits the service's size limit, or else the shortest.

    The limit applies to the bytes of the title and the body after escaping.
    """
    convert: Any = import_module("apprise.conversion").convert_between

    # in later versions of Apprise, a service may have several formats
    markup = plugin.resolve_format("text") if hasattr(plugin, "resolve_format") else plugin.notify_format
    for text in notification["texts"]:
        escaped = convert("text", markup, f"{notification['title']}\r\n{text}")
        if len(escaped.encode()) <= plugin.body_maxlen:
            break
    return text


def _observe_failures() -> None:
    """Installs hooks in requests and in Apprise's logger that record why a request has failed.

    Apprise itself gives the reason only in the text of its log, which may quote the secret URL.
    """
    import requests

    send_request = requests.Session.send

    def send_and_note(*arguments: Any, **options: Any) -> requests.Response:
        response = send_request(*arguments, **options)
        if not response.ok:
            _note(f"HTTP status {response.status_code}")
        return response

    requests.Session.send = send_and_note  # type: ignore[method-assign]
    logger = logging.getLogger("apprise")
    logger.setLevel(logging.DEBUG)
    logger.addHandler(_ExceptionObserver())


class _ExceptionObserver(logging.Handler):
    """A log handler that records why sending has failed, from the exception that is being handled."""

    def emit(self, record: logging.LogRecord) -> None:
        _note(_reason_of(sys.exception()))


def _note(reason: str) -> None:
    if reason:
        _reasons.get([]).append(reason)


def _reason_of(error: BaseException | None) -> str:
    """Returns a short reason for the first known exception in a chain; empty if there is none."""
    while error is not None:
        if isinstance(error, smtplib.SMTPResponseException):
            return f"SMTP status {error.smtp_code}"
        if isinstance(error, smtplib.SMTPRecipientsRefused):
            return "recipient refused"
        if reason := next((text for cause, text in _CAUSES.items() if isinstance(error, cause)), ""):
            return reason
        error = error.__cause__ or error.__context__
    return ""
