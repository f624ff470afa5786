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
from operator import length_hint
from typing import Any

from chronosd.log import guards
from chronosd.log.bridge import StdlibHandler, handlers_of, root_threshold
from chronosd.log.masks import bypassed, has_custom_format, is_switched_off, masks_of

_basic_config = logging.basicConfig


def install(fd: int) -> None:
    """Connects the root logger and ``basicConfig`` to this log, which writes to ``fd``. May be repeated."""
    global _fallback
    _fallback = DaemonLog(fd)
    _fallback.setFormatter(logging.Formatter())  # for a mask that wraps a handler's formatter
    guards.reset()
    root = logging.getLogger()
    root.__class__ = _RootLogger
    root.handlers = root.handlers
    logging.basicConfig = _basic_config_with_log


def uninstall() -> None:
    """Restores Python's own behaviour, for an adapter that decides by itself what this log shows."""
    root = logging.getLogger()
    if isinstance(root, _RootLogger):
        root.__class__ = logging.RootLogger  # type: ignore[assignment]
        root.handlers = _without_fallback(root.handlers)
        logging.basicConfig = _basic_config


def root_claimants() -> list[logging.Handler]:
    """Returns the root logger's handlers that claim all records."""
    return list(filter(_claims, logging.getLogger().handlers))


def notice_for(handler: logging.Handler, record: logging.LogRecord) -> str:
    """Returns the text to store instead of a line of the application's handler; empty if none is needed.

    The stream of ``basicConfig`` takes the place of the daemon's log, so the same rules apply to it.
    """
    is_default = handler is guards.basic_handler
    other = bypassed(handler, record.levelno, [*handlers_of(record.name), _fallback]) if is_default else None
    return guards.notice(handler, record.name, other, is_default=is_default)


def _claims(handler: logging.Handler, level: int = logging.NOTSET) -> bool:
    """Whether a handler keeps records of this level out of this log; by default, whether it keeps all out."""
    if isinstance(handler, (logging.NullHandler, DaemonLog)) or is_switched_off(handler):
        return False
    if handler.level < logging.ERROR or isinstance(handler, StdlibHandler):
        return True
    # A handler for errors, such as a pager or Django's `mail_admins`, is no log, and may have no reader.
    # But this log must not show what its formatter hides.
    return level >= handler.level and has_custom_format(handler)


class DaemonLog(StdlibHandler):
    """Writes the records that no other handler claims."""

    def handle(self, record: logging.LogRecord) -> bool:
        for other in handlers_of(record.name):
            # If the root logger is claimed, the application has called this, as from a `QueueListener`.
            if other is not self and _claims(other, record.levelno) and not root_claimants():
                return False
        return super().handle(record)


class _RootHandlers(list[logging.Handler]):
    """The root logger's handlers. While none of them claims all records, each listing also has `_fallback`.

    It is no member, so ``if not root.handlers`` and ``hasHandlers()`` let the application's set-up run. But
    ``logging`` calls it, Flask adds no handler of its own, and a loop that masks all handlers masks it too.
    """

    _iterator: Iterator[logging.Handler] = iter(())

    def _listed(self) -> list[logging.Handler]:
        if not (members := super().copy()):
            return [_fallback]
        if guards.basic_handler in members:
            guards.note_listing(sys._getframe(2))
        return members if any(map(_claims, members)) else [*_without_fallback(members), _fallback]

    def __iter__(self) -> Iterator[logging.Handler]:
        self._iterator = iterator = iter(self._listed())
        return iterator

    def __len__(self) -> int:
        members = super().copy()
        if members or not length_hint(self._iterator):  # `list` asks for the length between `iter` and `next`
            guards.note_count(members, sys._getframe(1))
        return len(members)

    def __getitem__(self, index: Any) -> Any:
        guards.end_listing()
        return (self._listed() if isinstance(index, slice) else super().copy() or [_fallback])[index]

    def __reversed__(self) -> Iterator[logging.Handler]:
        return reversed(self._listed())

    def __add__(self, other: Any) -> Any:
        return [*self._listed(), *other]

    def __radd__(self, other: Any) -> Any:
        return [*other, *self._listed()]

    def copy(self) -> list[logging.Handler]:
        return self._listed()

    def append(self, handler: logging.Handler) -> None:
        self.extend(_without_fallback([handler]))

    def remove(self, handler: logging.Handler) -> None:
        if handler is not _fallback:
            super().remove(handler)


def _without_fallback(handlers: Iterable[logging.Handler]) -> list[logging.Handler]:
    return [handler for handler in handlers if not isinstance(handler, DaemonLog)]


class _RootLogger(logging.RootLogger):
    """Keeps its handlers in a `_RootHandlers`, also if the application assigns a list."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, _RootHandlers(_without_fallback(value)) if name == "handlers" else value)


class _DefaultHandler(StdlibHandler, logging.StreamHandler):  # type: ignore[type-arg]
    """Stands in for the handler on standard error that ``basicConfig`` adds, and keeps earlier masks."""

    def __init__(self, fallback: DaemonLog) -> None:
        super().__init__(fallback.fd)
        self.stream, self.level, self.filters = sys.stderr, fallback.level, fallback.filters.copy()
        self.formatter = fallback.formatter if has_custom_format(fallback) else None


@wraps(_basic_config)
def _basic_config_with_log(**options: Any) -> None:
    root = logging.getLogger()
    if root.handlers and not options.get("force"):  # the call is ignored
        if guards.basic_handler in root.handlers and any(map(masks_of, options.get("handlers") or ())):
            guards.note_skipped(sys._getframe(1))
        _basic_config(**options)
    elif options.get("force") or options.get("filename") is not None or options.get("handlers") is not None:
        _basic_config(**options)
    elif options.get("stream") is not None:
        _basic_config(**options)
        guards.basic_handler = root.handlers[0]
    else:
        for name in ("filename", "filemode", "stream", "handlers"):
            options.pop(name, None)
        guards.basic_handler = _DefaultHandler(_fallback)
        _basic_config(handlers=[guards.basic_handler], **options)
        if options.get("level") is not None:  # the DEBUG lines of libraries contain credentials
            root.setLevel(max(root.level, root_threshold()))


_fallback: DaemonLog
