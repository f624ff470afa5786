"""Locks one row of a shared file for this process. The kernel releases the lock when the process ends."""

from __future__ import annotations


def try_lock(fd: int, row: int) -> bool:
    """False if another process has the row."""
    import fcntl  # Windows lacks it

    try:
        fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, row)
    except (BlockingIOError, PermissionError):
        return False
    return True


def unlock(fd: int, row: int) -> None:
    import fcntl

    fcntl.lockf(fd, fcntl.LOCK_UN, 1, row)
