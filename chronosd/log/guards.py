"""Notes where a logging set-up has tested for handlers, because the branch that it skipped may add a mask.

Both ``if root.handlers`` and ``if not root.handlers`` can guard a mask, so no answer is safe. The set-up gets
the true answer, but the lines that may have missed its mask are not stored in Redis.
"""

import logging
import os
from enum import Enum, auto
from types import FrameType

from chronosd.log.masks import masks_of

_NOTICE = "(not stored, because the conditional logging set-up at {} might skip a mask)"

basic_handler: logging.Handler | None = None
"""The handler that ``basicConfig`` has created for the daemon's log or for a stream."""


class _Test(Enum):
    EMPTY = auto()  # has found no handler on the root logger
    LISTED = auto()  # has found `basic_handler` in a loop, which may have given it a mask
    SKIPPED = auto()  # has taken `basic_handler` for a finished set-up


_locations: dict[_Test, str] = {}
_library_tests: dict[str, str] = {}
"""For each top-level logger, the place where a library has found no handler for it or a child."""
_masks_when_listed: list[object] = []
"""The masks that `basic_handler` had at the last listing, which only a further mask explains."""


def reset() -> None:
    """Forgets the tests, and the handler of ``basicConfig``."""
    global basic_handler
    basic_handler = None
    _locations.clear()
    _library_tests.clear()


def note_count(handlers: list[logging.Handler], caller: FrameType) -> None:
    """Notes that ``caller`` has asked for the number or the truth of the root logger's ``handlers``."""
    if caller.f_code is logging.Logger.hasHandlers.__code__:
        logger = caller.f_locals["self"]
        while caller.f_globals is vars(logging) and caller.f_back:  # a LoggerAdapter
            caller = caller.f_back
        if _is_applications(caller):
            if basic_handler in handlers:
                note_skipped(caller)
            return
        if logger is not logging.root:  # a library sets up its own loggers, so other lines are not affected
            if not handlers and not _is_internal(caller):
                _library_tests.setdefault(logger.name.partition(".")[0], _location_of(caller))
            return
    if not handlers and not _is_internal(caller):
        _note(_Test.EMPTY, caller)


def note_listing(caller: FrameType) -> None:
    """Notes that ``caller`` has found `basic_handler` among the root logger's handlers."""
    if not _is_internal(caller) and _is_applications(caller):
        end_listing()
        _note(_Test.LISTED, caller)
        _masks_when_listed[:] = masks_of(basic_handler) if basic_handler else ()


def end_listing() -> None:
    """Notes a further access to the handlers, after which a mask no longer belongs to the last listing."""
    is_unexplained = _is_listing_unexplained()
    if (location := _locations.pop(_Test.LISTED, None)) and is_unexplained:
        _locations.setdefault(_Test.SKIPPED, location)


def _is_listing_unexplained() -> bool:
    return basic_handler is not None and masks_of(basic_handler) == _masks_when_listed


def note_skipped(caller: FrameType) -> None:
    """Notes that `basic_handler` has kept ``caller`` from adding a handler."""
    _note(_Test.SKIPPED, caller)


def notice(handler: logging.Handler, name: str, bypassed: logging.Handler | None, *, is_default: bool) -> str:
    """Returns the text to store instead of a line that ``handler`` writes; empty if the line may be stored.

    Args:
        name: the name of the record's logger.
        bypassed: another handler, whose mask the line has not passed.
        is_default: ``handler`` is the daemon's log, or `basic_handler`.
    """
    if bypassed is not None:
        return f"(not stored, because your {type(bypassed).__name__} might mask this line)"
    for test, location in _locations.copy().items():
        if _may_have_skipped(test, handler, is_default):
            return _NOTICE.format(location)
    if _library_tests and (tested_at := _library_tests.get(name.partition(".")[0])):
        return _NOTICE.format(tested_at)
    return ""


def _may_have_skipped(test: _Test, handler: logging.Handler, is_default: bool) -> bool:
    if not is_default:  # a set-up that has found no handler may have added this one, with its mask
        return test is _Test.EMPTY and not masks_of(handler)
    # Any other filter or formatter of this handler may have nothing to do with the skipped mask.
    return test is not _Test.LISTED or _is_listing_unexplained()


def _note(test: _Test, caller: FrameType) -> None:
    _locations.setdefault(test, _location_of(caller))


def _location_of(frame: FrameType) -> str:
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _is_internal(frame: FrameType) -> bool:
    name = str(frame.f_globals.get("__name__"))
    return name == "logging" or name.startswith(("logging.", "chronosd."))


def _is_applications(frame: FrameType) -> bool:
    from chronosd.tracebacks import is_application_file  # producers do not need it

    return is_application_file(frame.f_code.co_filename)
