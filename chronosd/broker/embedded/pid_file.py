"""Recognizes a state directory that was copied from under a running server, which may have continued.

The server creates its pid file, and deletes it when it shuts down. The file's name identifies the directory.
A crash or a rename therefore leaves the directory's own name, and a copy has another directory's name.
"""

from __future__ import annotations

import os
import zlib
from contextlib import suppress
from pathlib import Path

_FS_IOC_GETVERSION = 0x80087601
"""On 64-bit Linux, reads the generation of an inode. See ``lsattr -v``."""


def own_name(directory: Path) -> str:
    """The name of the pid file of a server in this very directory. Raises OSError.

    It omits the device's number, which may change at a reboot.
    """
    import fcntl  # Windows lacks it

    descriptor = os.open(directory, os.O_RDONLY | os.O_CLOEXEC)
    try:
        identity = b"%d" % os.fstat(descriptor).st_ino
        with suppress(OSError):  # a directory that is moved away and back often gets its inode number again
            identity += fcntl.ioctl(descriptor, _FS_IOC_GETVERSION, bytes(8))
    finally:
        os.close(descriptor)
    return f"server-{zlib.crc32(identity):08x}.pid"


def find_all(directory: Path) -> list[Path]:
    """The pid files in a directory; none if it cannot be read."""
    try:
        return list(directory.glob("server-????????.pid"))
    except OSError:  # whatever uses the directory next reports it
        return []


def find_copied(directory: Path) -> list[Path]:
    """The pid files that servers have created in other directories. Raises OSError."""
    return [path for path in find_all(directory) if path.name != own_name(directory)]


def remove_copied(directory: Path) -> None:
    """Deletes those files. If that fails, the next start merely repeats its warning."""
    with suppress(OSError):
        for path in find_copied(directory):
            path.unlink()
