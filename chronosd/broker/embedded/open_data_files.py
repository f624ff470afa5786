"""Keeps a server's append-only files open, so that they can be copied after they have been deleted.

A manifest lists a base file and numbered increments, and the server appends to the last increment. A rewrite
opens the next increment, and later replaces all earlier files by a new base. Those earlier files and the new
increment are still the complete data. The server's descriptors in ``/proc`` show which increment it writes,
so neither outdated files nor those of another server pass for its data.
"""

from __future__ import annotations

import os
import re
import shutil
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from chronosd.config.paths import is_at
from chronosd.errors import ChronosError

DATA = "appendonlydir"
MANIFEST = "appendonly.aof.manifest"
_LISTED = re.compile(r"^file (\S+) seq \d+ type [bi]\b.*\n", re.MULTILINE)
"""A line for a base or an increment. Files of the type ``h`` are obsolete."""
_OPEN_INCREMENT = re.compile(r"/appendonly\.aof\.(\d+)\.incr\.aof( \(deleted\))?$")


class _Increment(NamedTuple):
    number: int
    link: Path
    """The server's descriptor, which can be opened even if the file has been deleted."""


class OpenDataFiles:
    """The last complete set of a server's files that was seen."""

    def __init__(self) -> None:
        self._folder_fd: int | None = None
        self._manifest: BinaryIO | None = None
        self._files: dict[str, BinaryIO] = {}
        self._lines: list[str] = []

    @property
    def is_held(self) -> bool:
        return self._manifest is not None

    def is_in(self, folder: Path) -> bool:
        """Whether this very folder has these very files. A copy made of hard links would miss a rewrite."""
        if self._manifest is None or self._folder_fd is None or not is_at(self._folder_fd, folder):
            return False
        files = {MANIFEST: self._manifest, **self._files}
        return all(is_at(file.fileno(), folder / name) for name, file in files.items())

    def follow(self, folder: Path, pid: int) -> bool:
        """Holds the files of a running server's latest rewrite. Returns False if the folder lacks them."""
        if self.is_in(folder):
            return True
        used = Path(f"/proc/{pid}/cwd", DATA)  # its directory may have been moved
        with suppress(OSError):
            while True:  # until no step of a rewrite has replaced the manifest meanwhile
                with open(used / MANIFEST, "rb") as manifest:
                    self.hold(used, pid)
                    if self.is_in(folder):
                        return True
                    if is_at(manifest.fileno(), used / MANIFEST):
                        break
        return not self.is_held

    def find(self) -> Path | None:
        """The folder that has the data now, wherever it has been moved; None if a file has been deleted."""
        if not self._files:
            return None
        increment = next(reversed(self._files.values())).fileno()
        path = Path(os.readlink(f"/proc/self/fd/{increment}"))
        files = [path.with_name(name) for name in listed_files(path.parent)]
        return path.parent if path in files and all(map(os.path.exists, files)) else None

    def hold(self, folder: Path, pid: int | None = None) -> None:
        """Holds the files in the folder instead, if they are complete.

        Args:
            pid: the running server, which must be writing to them.
        """
        with suppress(OSError, ChronosError), ExitStack() as undo:
            folder_fd = os.open(folder, os.O_RDONLY | os.O_CLOEXEC)
            undo.callback(os.close, folder_fd)
            manifest = undo.enter_context(open(folder / MANIFEST, "rb", buffering=0))
            listed = list(_LISTED.finditer(manifest.readall().decode(errors="replace")))
            files: dict[str, BinaryIO] = {}
            for name in (line[1] for line in listed):
                # A server never reuses a name, so another file under a held name is not its own.
                source = os.dup(self._files[name].fileno()) if pid and name in self._files else folder / name
                files[name] = undo.enter_context(open(source, "rb", buffering=0))
            # A rewrite opens the next increment before the manifest lists it.
            if files and (pid is None or any(_is_last(files, opened) for opened in _open_increments(pid))):
                undo.pop_all()
                self.close()
                self._folder_fd = folder_fd
                self._manifest, self._files, self._lines = manifest, files, [line[0] for line in listed]

    def catch_up(self, pid: int) -> None:
        """Adds the increment of a rewrite whose manifest was deleted unseen.

        Raises ChronosError if the held files are not all of the running server's data, and OSError.
        """
        increment = max(_open_increments(pid))
        if _is_last(self._files, increment):
            return
        name = _increment_name(increment.number)
        if name in self._files or _increment_name(increment.number - 1) not in self._files:
            raise ChronosError("some of the embedded server's data is left only in its memory")
        self._files[name] = open(increment.link, "rb", buffering=0)  # noqa: SIM115 - held until `close`
        self._lines.append(f"file {name} seq {increment.number} type i\n")

    @property
    def size(self) -> int:
        """In bytes."""
        return sum(os.fstat(file.fileno()).st_size for file in self._files.values())

    def copy_to(self, folder: Path) -> None:
        """Copies the files, or what has been appended since the last call, and syncs them. Raises OSError."""
        for name, file in self._files.items():
            with open(folder / name, "ab") as copy:
                file.seek(copy.tell())
                shutil.copyfileobj(file, copy)
        (folder / MANIFEST).write_text("".join(self._lines))
        for path in (*folder.iterdir(), folder):
            sync(path)

    def close(self) -> None:
        for file in filter(None, (self._manifest, *self._files.values())):
            file.close()
        if self._folder_fd is not None:
            os.close(self._folder_fd)
        self._folder_fd, self._manifest, self._files, self._lines = None, None, {}, []


def listed_files(folder: Path, manifest: str = MANIFEST) -> list[str]:
    """The names of the data files in a folder's manifest; empty if it cannot be read."""
    try:
        return _LISTED.findall((folder / manifest).read_text(errors="replace"))
    except OSError:
        return []


def sync(path: Path) -> None:
    """Returns when a file, or a directory's list of files, is on the disk. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _increment_name(number: int) -> str:
    return f"appendonly.aof.{number}.incr.aof"


def _open_increments(pid: int) -> list[_Increment]:
    """A server's increment, and briefly also the previous one. Raises ChronosError or OSError."""
    found = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            if match := _OPEN_INCREMENT.search(os.readlink(link)):
                found.append(_Increment(int(match[1]), link))
    if not found:
        raise ChronosError("the embedded server has no append-only file open")
    return found


def _is_last(files: dict[str, BinaryIO], increment: _Increment) -> bool:
    return bool(files) and is_at(next(reversed(files.values())).fileno(), increment.link)
