"""Writes the frames of a stack as Python prints them, each with its source line."""

from __future__ import annotations

import io
import os
import re
from functools import lru_cache
from itertools import islice
from stat import S_ISREG
from types import FrameType

from chronosd.config.passwords import mask
from chronosd.wording import printable

MAX_STACK = 4096
"""Longest stack that is kept with a task, in bytes."""

_MAX_FILE = 4 << 20
_MAX_LINE = 200
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


@lru_cache(maxsize=1000)
def frame(path: str, line: int, function: str, source_folder: str = "") -> str:
    """Where a call is, and below it the source line if the file can be read. Never raises.

    The lines are remembered: a process that outlives changes of the code clears this cache.

    Args:
        source_folder: the source copy of the process that made the call, if that is another process.
    """
    source = _read_line(path, line, source_folder)[:_MAX_LINE]
    return clean(f'  File "{path}", line {line}, in {function}' + (f"\n    {source}" if source else ""))


def is_of_handlers(call: FrameType) -> bool:
    """Whether a frame runs code of this package, such as that of a step."""
    return str(call.f_globals.get("__name__")).startswith("chronosd.handlers.")


def clean(text: str) -> str:
    """The text without passwords, surrogates and control characters, safe to store and to show."""
    return _CONTROL.sub(lambda found: f"\\x{ord(found[0]):02x}", printable(mask(text)))


def _read_line(path: str, line: int, source_folder: str) -> str:
    """Not with linecache, which keeps whole files in memory."""
    from chronosd.handlers.kept_source import source_of  # producers do without it

    try:
        if (source_copy := source_of(path, source_folder)) is None:
            found = os.stat(path)
            # any code can name /dev/zero or a pipe as its file
            if not S_ISREG(found.st_mode) or found.st_size > _MAX_FILE:
                return ""
        with open(path, "rb") if source_copy is None else io.BytesIO(source_copy) as file:
            text = next(islice(file, max(line - 1, 0), None), b"")
    except (OSError, ValueError):
        return ""
    return text.decode("utf-8", "replace").strip()
