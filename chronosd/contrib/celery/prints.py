"""``worker_redirect_stdouts``: turns what tasks print into records of the logger ``celery.redirected``.

Only where a handler or formatter of the application waits for them. Any other text stays in its stream.
"""

from __future__ import annotations

import logging
import sys
from typing import Any, TextIO

from celery import Celery, signals
from celery.utils.log import LoggingProxy

from chronosd import log
from chronosd.contrib.celery.log_handler import is_applications

_LOGGER = "celery.redirected"


def redirect(app: Celery) -> None:
    """Called after the receivers that may add handlers, so that those handlers have the real streams."""
    if not app.conf.worker_redirect_stdouts or signals.setup_logging.has_listeners():
        return
    is_expected = (
        signals.after_setup_logger.has_listeners()
        or signals.after_setup_task_logger.has_listeners()
        or any(map(is_applications, [*logging.getLogger(_LOGGER).handlers, *log.own_handlers()]))
    )
    if is_expected and not isinstance(sys.stdout, LoggingProxy):
        level = app.conf.worker_redirect_stdouts_level
        sys.stdout, sys.stderr = _Redirected(sys.stdout, level), _Redirected(sys.stderr, level)


class _Redirected(LoggingProxy):  # type: ignore[misc]
    """Unlike Celery's, it keeps the stream's other attributes, such as ``fileno`` and ``buffer``."""

    def __init__(self, stream: TextIO, level: str | int) -> None:
        self._stream = stream
        super().__init__(logging.getLogger(_LOGGER), level)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._stream, name)

    @property
    def is_logged(self) -> bool:
        """Whether text becomes a record. Also read by `chronosd.log.StdlibHandler`."""
        return bool(self.logger.isEnabledFor(self.loglevel)) and any(
            handler.level <= self.loglevel and is_applications(handler)
            for handler in log.handlers_of(_LOGGER)
        )

    def write(self, text: str) -> int:
        return int(super().write(text) if self.is_logged else self._stream.write(text))

    def flush(self) -> None:
        self._stream.flush()
