"""A memcached server for tests, on a unix socket."""

import getpass
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

from tests.support.waiting import wait_until


@contextmanager
def memcached() -> Iterator[str]:
    """Runs a server during the block. Yields its ``LOCATION`` for Django's settings."""
    with tempfile.TemporaryDirectory(prefix="cache", dir="/tmp") as folder:  # short: it holds a socket
        path = f"{folder}/socket"
        with subprocess.Popen(["memcached", "-s", path, "-u", getpass.getuser()]) as server:
            try:
                wait_until(lambda: _is_listening(path), what="memcached")
                yield f"unix:{path}"
            finally:
                server.kill()


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(path) == 0
