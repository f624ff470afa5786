"""Determines the value that ``task signal`` sends: its argument, the input piped to it, or ``true``.

If the argument is omitted, stdin may be meant for another reader, such as a shell loop around the command.
These rules then apply:

- If stdin is a terminal, or has no input within 2 s, the value is ``true``.
- If the parent process is known to have a different stdin, the input is read as the value.
- Otherwise the input may be shared, and stays unread. The value is ``true`` if the input is a file that the
  calling script has begun to read, or looks like ids, such as ``job-1``. Any other input makes the command
  fail.

Scripts should not depend on these rules, so the command prints a note about the omitted value unless stdin is
a terminal.
"""

from __future__ import annotations

import json
import os
import re
import select
import stat
import sys
from typing import Any, Final

from chronosd.cli.toolkit.output import note
from chronosd.errors import InvalidTask

_IDLE_S: Final = 2
"""How long to wait for input on a pipe. ssh and ``subprocess`` can leave a pipe open but unused."""

_MAX_BYTES: Final = 1024 * 1024
_PEEKED_BYTES: Final = 4096
_SPLICE_F_NONBLOCK: Final = 2  # `os` lacks it in some builds

_BOOLEANS: Final = {
    **dict.fromkeys(("true", "yes", "y", "on"), "true"),
    **dict.fromkeys(("false", "no", "n", "off", "none"), "false"),
}
_ID: Final = re.compile(rb"\s*(?=\w)(?=.*\d)(?![\d.]+\s*$)", re.MULTILINE)
"""Matches a line that looks like a task id: it starts with a word and has a digit, but is no number.

JSON objects, quoted strings and words such as "rejected" do not match.
"""


def signal_value(argument: str | None) -> Any:
    """Returns the decoded value of the signal.

    ``argument`` is JSON, "-" for stdin, or None if it was omitted. Raises InvalidTask if the value is not
    JSON, or if it is unclear whether stdin holds the value.
    """
    if argument is None:
        return _omitted()
    if argument != "-":
        return _decoded(argument, "the value")
    given = sys.stdin.buffer.read(_MAX_BYTES)
    if not given.strip():
        raise InvalidTask("expected a JSON value on stdin, but it is empty")
    return _decoded(given, "the value on stdin")


def _omitted() -> Any:
    if sys.stdin is not None and sys.stdin.isatty():
        return True
    if not (piped := _piped()).strip():
        note("no value was given, so true is sent; pass true, or - to wait for a value on stdin")
        return True
    value = _decoded(piped, "the value on stdin")
    note("no value was given, so the input on stdin is sent; pass - to read it reliably")
    return value


def _decoded(given: str | bytes, what: str) -> Any:
    if len(given) >= _MAX_BYTES:
        raise InvalidTask(f"{what} is too large; store the data elsewhere and send its key")
    try:
        return json.loads(given)
    except (ValueError, RecursionError) as error:
        text = given if isinstance(given, str) else given.decode("utf-8-sig", "replace")
        raise InvalidTask(f"{what} is not valid JSON: {error}; {_advice(text.strip())}") from None


def _advice(text: str) -> str:
    """Returns advice on how to write ``text`` as valid JSON.

    It never suggests quoting "False" or "no", because a handler would treat that string as true.
    """
    if boolean := _BOOLEANS.get(text.strip("'").lower()):
        return f"write {boolean}"
    if text.startswith(("{", "[")):
        return "write names and strings in double quotes, and true and false in lower case"
    return "write true, false, or a string as '\"text\"'"


def _piped() -> bytes:
    """Returns the input on stdin if it is meant for this command; otherwise empty bytes.

    Input that may be meant for the calling script stays unread. Raises InvalidTask if it is unclear which of
    the two should read the input.
    """
    try:
        fd = sys.stdin.fileno()
        status = os.fstat(fd)
    except (OSError, ValueError):
        return b""
    if stat.S_ISCHR(status.st_mode) or stat.S_ISDIR(status.st_mode):  # such as /dev/null
        return b""
    if sys.platform == "win32" or not _is_readable(fd):  # Windows cannot poll a pipe
        return b""
    if _is_own(status):
        return _read_until_idle(fd)
    if stat.S_ISREG(status.st_mode) and os.lseek(fd, 0, os.SEEK_CUR) > 0:  # the parent is reading this file
        return b""
    if _has_unread(fd, status) and not _ID.match(_peek(fd, status)):
        raise InvalidTask(
            "stdin has input that may be meant for the calling script;"
            " pass - to send that input, or pass the value, such as true"
        )
    return b""


def _is_readable(fd: int) -> bool:
    return bool(select.select([fd], [], [], _IDLE_S)[0])


def _is_own(stdin: os.stat_result) -> bool:
    try:
        return not os.path.samestat(stdin, os.stat(f"/proc/{os.getppid()}/fd/0"))
    except OSError:
        return False


def _read_until_idle(fd: int) -> bytes:
    data = b""
    while len(data) < _MAX_BYTES and _is_readable(fd) and (part := os.read(fd, _MAX_BYTES)):
        data += part
    return data


def _has_unread(fd: int, status: os.stat_result) -> bool:
    import fcntl
    import termios

    if stat.S_ISREG(status.st_mode):
        return status.st_size > 0
    return any(fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))


def _peek(fd: int, status: os.stat_result) -> bytes:
    """Returns the start of the input without consuming it, or empty bytes if the system cannot do that."""
    import ctypes

    if stat.S_ISREG(status.st_mode):
        return os.pread(fd, _PEEKED_BYTES, 0)
    if sys.platform != "linux":
        return b""
    reading, writing = os.pipe()
    with open(reading, "rb") as copy:
        with open(writing, "wb"):
            ctypes.CDLL(None).tee(fd, writing, ctypes.c_size_t(_PEEKED_BYTES), _SPLICE_F_NONBLOCK)
        return copy.read()
