"""Keeps the data current in a directory that a deployment has moved away, and that a rollback may bring back.

The server continues at its configured path. The moved directory gets hard links to its files, which show
every write, also after a kill or after the deletion of the other directory. Their folder has another name, so
copying the moved directory over the new one overwrites no data.

Linked folders also share a note. A server locks it, so that no second one appends to the same files. The note
is empty until a server continues in other files, as after a rewrite. That server then writes its path into
the note, which reaches the other folders wherever they are by then, and deletes its own link to it.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path

from chronosd.broker.embedded.held_data import DATA, MANIFEST, listed_files, sync
from chronosd.config.paths import is_at
from chronosd.errors import ChronosError

LINKS = f"{DATA}.moved"
NOTE = "continued-in"
_CHUNK_BYTES = 1 << 20


class LinkedData:
    """The links between a server's data folder and other folders. Methods raise OSError."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._linked_names: list[str] = []
        self._moved_fd: int | None = None
        """The state directory that was moved last. It may be renamed again."""
        self.note_fd: int | None = None

    def claim(self) -> None:
        """Locks the note, if there is one. Raises ChronosError if the data is outdated or in use."""
        if self.note_fd is not None and is_at(self.note_fd, self._folder / NOTE):
            return
        self._close_note()
        if (self._folder / NOTE).exists():
            self.note_fd = _lock_note(self._folder)
            self._linked_names = listed_files(self._folder)

    def adopt(self) -> None:
        """Makes the links in a moved directory its data again. Raises ChronosError as `claim` does."""
        links = self._folder.with_name(LINKS)
        if (links / NOTE).exists():
            os.close(_lock_note(links))
        links.rename(self._folder)

    def mark_outdated(self, moved: Path | None = None) -> None:
        """Marks the linked folders, and a moved data folder, because the server continues in other files."""
        place = os.fsencode(self._folder.parent)
        if self.note_fd is not None:
            os.pwrite(self.note_fd, place, 0)
            os.fsync(self.note_fd)
            self._close_note()
        if moved is None:
            return
        with suppress(FileNotFoundError):  # the deployment is deleting it
            (moved / NOTE).write_bytes(place)
            sync(moved / NOTE)
            if moved.name == DATA:
                self.close()
                self._moved_fd = os.open(moved.parent, os.O_RDONLY | os.O_CLOEXEC)
                shutil.rmtree(moved.with_name(LINKS), ignore_errors=True)  # copied here after an earlier move
                moved.rename(moved.with_name(LINKS))

    def link(self, current: Path) -> None:
        """Replaces the moved directory's data by links to a folder. If that fails, it stays outdated."""
        if self._moved_fd is None:
            return
        links = Path(f"/proc/self/fd/{self._moved_fd}", LINKS)
        if not links.exists():  # deleted, or in use again
            return
        with suppress(OSError):  # not every file system has hard links
            (current / NOTE).touch()
            names = (*listed_files(current), MANIFEST, NOTE)  # the note last: until then it says "outdated"
            for name in names:
                (links / "new").unlink(missing_ok=True)
                (links / "new").hardlink_to(current / name)
                (links / "new").replace(links / name)
            for name in set(os.listdir(links)).difference(names):
                (links / name).unlink()
            sync(links)

    def follow_rewrite(self) -> None:
        """Renews the links if the server has begun or finished a rewrite."""
        if self.note_fd is None or (names := listed_files(self._folder)) in ([], self._linked_names):
            return
        (self._folder / NOTE).unlink(missing_ok=True)
        self.mark_outdated()
        self.link(self._folder)
        self.claim()
        self._linked_names = names  # the next call follows a rewrite that has come in between

    def close(self) -> None:
        self._close_note()
        if self._moved_fd is not None:
            os.close(self._moved_fd)
            self._moved_fd = None

    def _close_note(self) -> None:
        if self.note_fd is not None:
            os.close(self.note_fd)
            self.note_fd = None


def _lock_note(folder: Path) -> int:
    import fcntl  # Windows lacks it

    with open(folder / NOTE, "r+b") as note:
        if place := os.fsdecode(note.read()):
            raise ChronosError(
                f"the data in {folder} is outdated: after a move, a daemon continued with it in the directory"
                f" that was then {place}; replace {folder.parent} with that directory, or delete"
                f" {folder / NOTE} to use this data, which may repeat finished tasks and lack newer ones"
            )
        try:
            fcntl.flock(note, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ChronosError(
                f"the data in {folder} is in use: since a move, it is shared with a daemon in another"
                f" directory; stop that daemon, or delete {folder} to start without tasks"
            ) from None
        return os.dup(note.fileno())


def is_contained(folder: Path, current: Path) -> bool:
    """Whether each data file in the folder is the beginning of a current file. Raises OSError."""
    for name in listed_files(folder):
        if not ((folder / name).exists() and (current / name).exists()):
            return False
        with open(folder / name, "rb") as earlier, open(current / name, "rb") as later:
            while chunk := earlier.read(_CHUNK_BYTES):
                if chunk != later.read(len(chunk)):
                    return False
    return True
