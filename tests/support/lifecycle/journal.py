"""The files through which the probe's processes and the test observe each other."""

import fcntl
import json
import os
import uuid
from collections import defaultdict
from pathlib import Path
from typing import Any

from tests.support.lines import complete_lines

Line = dict[str, Any]


class Locks:
    """Named file locks.

    Like listening sockets, they are inherited by forks, and end with their last holder.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        folder.mkdir(exist_ok=True)

    def take(self, name: str) -> int:
        """Takes a lock, and returns its file descriptor. Several holders can take the same name."""
        descriptor = os.open(self._folder / f"{name}@{uuid.uuid4().hex}", os.O_CREAT | os.O_WRONLY)
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        return descriptor

    def held(self) -> list[str]:
        """Returns the names of the locks that are held, once for each holder."""
        return sorted(path.name.partition("@")[0] for path in self._folder.iterdir() if _is_locked(path))


def _is_locked(path: Path) -> bool:
    with path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


class Journal:
    """A log to which any process can append, and the files that track and release the probe's tasks.

    A task's id has the form ``EVENT:PART:NUMBER``.
    """

    def __init__(self, directory: Path) -> None:
        self.tasks = Locks(directory / "tasks")
        self.ports = Locks(directory / "ports")
        self._path = directory / "journal"
        self._released = directory / "released"
        self._lines: dict[str | None, list[Line]] = defaultdict(list)
        self._offset = 0
        self._path.touch()
        self._released.touch()

    def write(self, what: str, task: str | None = None, **facts: Any) -> None:
        line = {"what": what, "task": task, "pid": os.getpid(), "facts": facts}
        with self._path.open("ab", buffering=0) as file:
            file.write(json.dumps(line).encode() + b"\n")

    def lines(self, what: str | None = None) -> list[Line]:
        with self._path.open("rb") as file:
            file.seek(self._offset)
            for text in complete_lines(file.read().decode("ascii")):  # one byte for each character
                self._offset += len(text) + 1
                line = json.loads(text)
                self._lines[None].append(line)
                self._lines[line["what"]].append(line)
        return list(self._lines[what])

    def release(self, *tasks: str) -> None:
        """Lets these tasks end, all at the same instant."""
        with self._released.open("a") as file:
            file.write("".join(f"{task}\n" for task in tasks))

    def released(self) -> list[str]:
        return complete_lines(self._released.read_text())


def part_of(task: str) -> str:
    """The task's part in its event, such as ``victim``."""
    return task.split(":")[1]
