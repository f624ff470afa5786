"""PostgreSQL and MariaDB for tests: each started on a unix socket, with its files in a directory of its own.

PostgreSQL refuses to run as root, so both run as ``nobody`` then.
"""

import contextlib
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support.waiting import LONG_S, wait_until


def connect(kind: str, folder: str) -> Any:
    """A DB-API connection to the database in a directory."""
    if kind == "sqlite":
        return sqlite3.connect(f"{folder}/shop.db", timeout=30)
    if kind == "postgresql":
        import psycopg

        return psycopg.connect(host=folder, user="shop", dbname="postgres")
    import pymysql

    # With TLS, PyMySQL first reads all the system's certificates, and some tests kill the process before that
    # is done.
    return pymysql.connect(unix_socket=f"{folder}/socket", user="root", database="shop", ssl_disabled=True)


@dataclass(frozen=True)
class Database:
    """A running test database."""

    kind: str
    folder: str
    pid: int = 0
    """The pid of the database's server; 0 for SQLite."""

    def connect(self) -> Any:
        """See :func:`connect`."""
        return connect(self.kind, self.folder)


@contextlib.contextmanager
def database(kind: str) -> Iterator[Database]:
    """Starts a server, and stops it after the block."""
    folder = tempfile.mkdtemp(prefix="db", dir="/tmp")  # short: it holds a socket
    try:
        if kind == "sqlite":
            yield Database(kind, folder)
            return
        user = "nobody" if os.geteuid() == 0 else None
        if user is not None:
            shutil.chown(folder, user)
        with _server(_prepare(kind, folder, user), folder, user) as pid:
            wait_until(lambda: _answers(kind, folder), what=f"{kind} to answer")
            yield Database(kind, folder, pid)
    finally:
        shutil.rmtree(folder)


def _prepare(kind: str, folder: str, user: str | None) -> Sequence[str]:
    """Creates a server's files, and returns the command that starts it.

    Writes are not durable, because no test simulates a power failure.
    """
    data = f"{folder}/data"
    if kind == "postgresql":
        programs = next(iter(Path("/usr/lib/postgresql").glob("*/bin")), None)
        initdb, server = (str(programs / name) if programs else name for name in ("initdb", "postgres"))
        _run([initdb, "-D", data, "-U", "shop", "-E", "UTF8", "--locale=C", "--no-sync"], folder, user)
        return (server, "-D", data, "-k", folder, "-c", "listen_addresses=", "-c", "fsync=off")
    _run(
        [
            "mariadb-install-db",
            "--no-defaults",
            f"--datadir={data}",
            "--auth-root-authentication-method=normal",
        ],
        folder,
        user,
    )
    os.mkdir(f"{data}/shop")  # MariaDB treats the directory as a database
    if user is not None:
        shutil.chown(f"{data}/shop", user)
    options = (
        f"--datadir={data}",
        f"--socket={folder}/socket",
        f"--pid-file={folder}/pid",
        "--skip-networking",
    )
    return ("mariadbd", "--no-defaults", *options, "--innodb-flush-log-at-trx-commit=0")


def _run(command: Sequence[str], folder: str, user: str | None) -> None:
    done = subprocess.run(
        command, cwd=folder, user=user, env=_environment(folder), capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr


def _environment(folder: str) -> dict[str, str]:
    return {"PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin", "HOME": folder, "TMPDIR": folder}


@contextlib.contextmanager
def _server(command: Sequence[str], folder: str, user: str | None) -> Iterator[int]:
    with open(f"{folder}/log", "wb") as log:
        server = subprocess.Popen(
            command, cwd=folder, user=user, env=_environment(folder), stdout=log, stderr=subprocess.STDOUT
        )
    try:
        yield server.pid
    finally:
        # Both signals end the clients' transactions. After SIGTERM, PostgreSQL would wait for its clients.
        server.send_signal(signal.SIGINT if "postgres" in command[0] else signal.SIGTERM)
        server.wait(LONG_S)


def _answers(kind: str, folder: str) -> bool:
    name = "socket" if kind == "mysql" else ".s.PGSQL.5432"
    try:
        with socket.socket(socket.AF_UNIX) as probe:  # PyMySQL leaks a refused socket
            probe.connect(f"{folder}/{name}")
        connect(kind, folder).close()
    except Exception:  # each driver has errors of its own
        return False
    return True
