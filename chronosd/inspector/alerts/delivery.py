"""Delivers a message to the URLs of ``alerts.to``, through a process that runs `apprise_process`."""

from __future__ import annotations

import importlib.util
import json
import marshal
import ssl
import subprocess
import sys
from collections.abc import Mapping, Sequence
from types import CodeType
from typing import TYPE_CHECKING, Any

from chronosd.config.alerts import require_apprise
from chronosd.config.command_line import command
from chronosd.config.schema import Config
from chronosd.inspector.alerts.message import Message, compose_test
from chronosd.ipc.alerts import PASS_S
from chronosd.wording import counted

if TYPE_CHECKING:
    from chronosd.inspector.alerts.apprise_process import Notification

MAX_LINES = 20
_SEND_S = PASS_S / 3
"""The time limit for sending one message.

It leaves time for two in a pass: the usual message, and one about the daemon's own failing passes.
"""
_GRACE_S = 3.0
"""The Apprise process enforces its own time limit, and is killed if it runs this much longer."""

_SYSTEM_CERTS = "pip_system_certs.wrapt_requests"
"""The module of pip-system-certs that patches requests when it is imported.

From version 5, that package uses truststore instead.
"""

_BOOT = """\
import json, marshal, sys
code, job = marshal.load(sys.stdin.buffer)
sys.path[:], arguments = json.loads(job)
exec(code)
main(*arguments)
"""


def send_test(config: Config) -> dict[int, str]:
    """Sends a test message to every URL. The result and the errors are those of `deliver`."""
    positions = range(len(config.alert_urls))
    return deliver(config, dict.fromkeys(positions, compose_test(config)))


def deliver(config: Config, messages: Mapping[int, Message]) -> dict[int, str]:
    """Sends messages concurrently; ``messages`` is keyed by the URL's position in ``alerts.to``.

    Returns the positions of the URLs that have not accepted their message, each with a short reason such as
    ``HTTP status 404``, which may be empty. Raises ConfigError if Apprise is missing or too old.
    """
    if not messages:
        return {}
    require_apprise(config)
    results = _run_apprise_process(
        [notification_for(config, position, message) for position, message in messages.items()]
    )
    return {
        position: reason for position, reason in zip(messages, results, strict=True) if reason is not None
    }


def notification_for(config: Config, position: int, message: Message) -> Notification:
    """Builds the notification for the URL at a position of ``alerts.to``.

    The notification has ever shorter versions of the body, so that one can be chosen to fit the service's
    size limit. A shortened version says how many problems it omits.
    """
    footer = config.http.url if config.http and config.http.url else "For details: " + command("doctor")
    texts = []
    for shown in range(min(len(message.lines), MAX_LINES), 0, -1):
        hidden = len(message.lines) - shown
        more = [f"And {counted(hidden, 'more problem')}."] if hidden else []
        texts.append("\n".join([*message.lines[:shown], *more, footer]))
    url = config.alert_urls[position].get_secret_value()
    return {"url": url, "title": message.title, "tone": message.tone, "texts": texts, "key": message.key}


def _run_apprise_process(notifications: Sequence[Notification]) -> list[str | None]:
    """Sends notifications in a subprocess, and returns the result of `apprise_process.send` for each."""
    folders = [folder for folder in sys.path if isinstance(folder, str)]
    arguments = [notifications, _SEND_S, _certificate_hooks()]
    try:
        ended = subprocess.run(
            [sys.executable, "-S", "-P", "-c", _BOOT],  # -S: without the start-up hooks of tracers
            input=marshal.dumps((_apprise_process_code(), json.dumps([folders, arguments]))),
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            timeout=_SEND_S + _GRACE_S,
        )
        results: list[str | None] = json.loads(ended.stdout)
    except subprocess.TimeoutExpired:
        return ["timeout"] * len(notifications)
    except OSError as error:
        return [f"cannot start the sending process: {error.strerror}"] * len(notifications)
    except ValueError:
        return ["the sending process has failed"] * len(notifications)
    return results


def _certificate_hooks() -> list[str]:
    """Returns the names of the modules that make this process trust the system's certificates.

    The Apprise process must import them too.
    """
    package = ssl.SSLContext.__module__.rpartition(".")[0]
    if package.endswith("truststore"):  # it may be pip's copy
        return [package]
    return [_SYSTEM_CERTS] if _SYSTEM_CERTS in sys.modules else []


def _apprise_process_code() -> CodeType:
    """Returns the compiled code of the module `apprise_process`, from the running chronosd version."""
    # An upgrade may have put another version on disk, so the code comes from the copy in `chronosd.snapshot`.
    # Importing a module drops it from that copy, so no module may import `apprise_process`.
    spec: Any = importlib.util.find_spec("chronosd.inspector.alerts.apprise_process")
    code: CodeType = spec.loader.get_code(spec.name)
    return code
