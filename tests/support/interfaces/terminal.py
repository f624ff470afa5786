"""Runs commands on a pty of a given size, types keys, and reads what the commands print."""

import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from tests.support.waiting import LONG_S

_ESCAPES = re.compile(r"\x1b(?:\[[0-9;?]*[A-Za-z]|\][^\x07]*\x07|[=>])")


class Terminal:
    """``chronosd <words>`` on a pty. As a context manager it leaves no process behind."""

    def __init__(
        self,
        *words: str,
        env: Mapping[str, str],
        cwd: Path,
        columns: int = 80,
        lines: int = 24,
    ) -> None:
        self.raw = ""
        """Everything that was printed, escape sequences included."""
        self._fd, theirs = pty.openpty()
        # the size must be set before the command reads it
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("HHHH", lines, columns, 0, 0))
        self._process = subprocess.Popen(
            [sys.executable, "-m", "chronosd", *words],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            cwd=cwd,
            # the size is that of the terminal, not of the one in which the tests were started
            env={**{k: v for k, v in env.items() if k not in ("COLUMNS", "LINES")}, "TERM": "xterm-256color"},
        )
        os.close(theirs)

    def read(self, seconds: float = 0.1) -> bool:
        """Reads the next output, waiting up to ``seconds``. Returns False once the command has ended."""
        if not select.select([self._fd], [], [], seconds)[0]:
            return True
        try:
            data = os.read(self._fd, 65_536)
        except OSError:  # how Linux reports that the other end is closed
            return False
        self.raw += data.decode(errors="replace")
        return bool(data)

    @property
    def text(self) -> str:
        """What was printed, without escape sequences."""
        return _ESCAPES.sub("", self.raw).replace("\r", "")

    @property
    def frames(self) -> list[str]:
        """What was printed between two returns to the top left corner: the frames of a live view."""
        parts = self.raw.split("\x1b[H")
        return [_ESCAPES.sub("", part).replace("\r", "") for part in parts if part.strip()]

    def wait_for(self, is_there: Callable[[Terminal], bool], timeout_s: float = LONG_S) -> None:
        """Reads until ``is_there(self)`` is true. Fails if the command ends first, or at the timeout."""
        deadline = time.monotonic() + timeout_s
        while not is_there(self):
            assert self.read(), f"it ended: {self.text[-2000:]}"
            assert time.monotonic() < deadline, f"not within {timeout_s:g} s: {self.text[-2000:]}"

    def type(self, keys: str) -> None:
        """Sends keys."""
        os.write(self._fd, keys.encode())

    def send_signal(self, signum: int) -> None:
        """Sends the command a signal. Typing Ctrl-C sends none: the pty is not its controlling terminal."""
        self._process.send_signal(signum)

    def hang_up(self) -> int:
        """Closes the terminal's window, and returns the exit code once the command has ended."""
        with open(os.devnull) as nothing:
            os.dup2(nothing.fileno(), self._fd, inheritable=False)
        self.send_signal(signal.SIGHUP)
        return self._process.wait(LONG_S)

    @property
    def echoes(self) -> bool:
        """Whether the terminal shows what is typed, as it does unless a command has changed its mode."""
        return bool(termios.tcgetattr(self._fd)[3] & termios.ECHO)

    def wait(self, timeout_s: float = LONG_S) -> int:
        """Reads until the command has ended; returns its exit code (negative: the signal)."""
        deadline = time.monotonic() + timeout_s
        while self.read():
            assert time.monotonic() < deadline, f"it still runs: {self.text[-2000:]}"
        return self._process.wait(timeout_s)

    def close(self) -> None:
        """Kills the command if it still runs, and closes the pty."""
        self._process.kill()
        self._process.wait()
        os.close(self._fd)

    def __enter__(self) -> Terminal:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()
