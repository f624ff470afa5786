"""Gives this log the records of ``logging`` that no handler of the application claims.

A handler *claims* all records that reach its logger, with the exceptions in `_claims`. The root logger
starts without handlers, so that the application sets up its logging as in any program. This log is also the
default handler of ``basicConfig``.

``logging.lastResort`` cannot serve here: any ``NullHandler`` turns it off, and ``captureWarnings`` adds one.
"""

import logging
import sys
from collections.abc import Iterable, Iterator
from functools import wraps
from typing import Any

from chronosd.log.bridge import StdlibHandler, handlers_of, root_threshold
from chronosd.log.masks import has_custom_format, is_switched_off

_basic_config = logging.basicConfig


def install(fd: int) -> None:
    """Connects the root logger and ``basicConfig`` to this log, which writes to ``fd``. May be repeated."""
    global _fallback
    _fallback = _Fallback(fd)
    _fallback.setFormatter(logging.Formatter())  # for a mask that wraps a handler's formatter
    root = logging.getLogger()
    root.__class__ = _RootLogger
    root.handlers = root.handlers
    logging.basicConfig = _basic_config_with_log


def uninstall() -> None:
    """Restores Python's own behaviour, for an adapter that decides by itself what this log shows."""
    root = logging.getLogger()
    if isinstance(root, _RootLogger):
        root.__class__ = logging.RootLogger  # type: ignore[assignment]
        root.handlers = root.handlers.copy()
        logging.basicConfig = _basic_config


def root_claimants() -> list[logging.Handler]:
    """Returns the root logger's handlers that claim all records."""
    return list(filter(_claims, logging.getLogger().handlers.copy()))


def _claims(handler: logging.Handler, level: int = logging.NOTSET) -> bool:
    """Whether a handler keeps records of this level out of this log; by default, whether it keeps all out."""
    if isinstance(handler, logging.NullHandler | _Fallback) or is_switched_off(handler):
        return False
    if handler.level < logging.ERROR or isinstance(handler, StdlibHandler):
        return True
    # A handler for errors, such as a pager or Django's `mail_admins`, is no log, and may reach nobody. But
    # this log must not show what its formatter hides.
    return level >= handler.level and has_custom_format(handler)


class _Fallback(StdlibHandler):
    """Writes the records that no other handler claims."""

    def handle(self, record: logging.LogRecord) -> bool:
        is_claimed = any(_claims(other, record.levelno) for other in handlers_of(record.name))
        # A claimed root logger does not call this handler, so the application has, as from a `QueueListener`.
        return (not is_claimed or bool(root_claimants())) and super().handle(record)


class _RootHandlers(list[logging.Handler]):
    """The root logger's handlers. While none of them claims all records, a loop also finds `_fallback`.

    It is no member, so ``if not root.handlers`` and ``hasHandlers()`` let the application's set-up run. But
    ``logging`` calls it, Flask adds no handler of its own, and a loop that masks all handlers masks it too.
    """

    def __iter__(self) -> Iterator[logging.Handler]:
        handlers = _without_fallback(super().__iter__())
        return iter(handlers if any(map(_claims, handlers)) else [*handlers, _fallback])


def _without_fallback(handlers: Iterable[logging.Handler]) -> list[logging.Handler]:
    return [handler for handler in handlers if not isinstance(handler, _Fallback)]


class _RootLogger(logging.RootLogger):
    """Keeps its handlers in a `_RootHandlers`, also if the application assigns a list."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, _RootHandlers(_without_fallback(value)) if name == "handlers" else value)


class _DefaultHandler(StdlibHandler, logging.StreamHandler):  # type: ignore[type-arg]
    """Stands in for the handler on standard error that ``basicConfig`` adds, and keeps earlier masks."""

    def __init__(self, fallback: _Fallback) -> None:
        super().__init__(fallback.fd)
        self.stream, self.level, self.filters = sys.stderr, fallback.level, fallback.filters.copy()
        self.formatter = fallback.formatter if has_custom_format(fallback) else None


@wraps(_basic_config)
def _basic_config_with_log(**options: Any) -> None:
    root = logging.getLogger()
    has_destination = any(options.get(name) is not None for name in ("filename", "stream", "handlers"))
    if has_destination or options.get("force") or root.handlers:
        _basic_config(**options)
        return
    for name in ("filename", "filemode", "stream", "handlers"):
        options.pop(name, None)
    _basic_config(handlers=[_DefaultHandler(_fallback)], **options)
    if options.get("level") is not None:
        root.setLevel(max(root.level, root_threshold()))  # the DEBUG lines of libraries contain credentials


_fallback: _Fallback
