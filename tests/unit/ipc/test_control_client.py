"""What a command says that finds no daemon to talk to."""

import os
import socket
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from chronosd.config import paths
from chronosd.ipc.control_client import ControlClient, NoDaemon, NotAllowed

pytestmark = pytest.mark.integration

OTHER_USER = 65534


@contextmanager
def without_rights(directory: Path) -> Iterator[None]:
    """As a user who may not enter the directory; also where the tests run as root."""
    is_root = os.geteuid() == 0
    directory.chmod(0)
    if is_root:
        os.seteuid(OTHER_USER)
    try:
        yield
    finally:
        if is_root:
            os.seteuid(0)
        directory.chmod(0o700)


def test_a_daemon_of_another_user_is_not_reported_as_absent(tmp_path: Path) -> None:
    """`chronosd status` said "no running daemon found" while it was running: people started a second one."""
    place = tmp_path / "run"
    place.mkdir()
    client = ControlClient(None, None, (place / "control.sock",))
    with without_rights(place), pytest.raises(NotAllowed, match=f"{place}, only root .* with sudo"):
        client.ask("status")


def test_a_socket_in_a_closed_directory_is_a_candidate(monkeypatch) -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name:  # other users may not enter tmp_path
        run = Path(name)
        run.chmod(0o755)
        monkeypatch.setattr(paths, "SYSTEM_RUNTIME", run)
        (run / "chronosd").mkdir()
        assert paths.control_sockets() == []
        with without_rights(run / "chronosd"):
            assert paths.control_sockets() == [run / "chronosd" / "control.sock"]


def test_without_a_configuration_no_daemon_found_does_not_mean_that_none_runs() -> None:
    """In another directory than the project's, `chronosd status` denied that the daemon was running."""
    with pytest.raises(NoDaemon, match=r"no running daemon found; .* -c FILE"):
        ControlClient(None, None, ()).ask("status")


def test_a_daemon_that_dies_while_it_answers_is_reported_as_that(tmp_path: Path) -> None:
    """What it had sent was read as JSON, and the command ended with a traceback."""
    place = tmp_path / "control.sock"

    def answer_in_part(listening: socket.socket) -> None:
        connection, _ = listening.accept()
        with connection:
            connection.recv(4096)
            connection.sendall(b'{"ok": true, "work')

    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(place))
        listening.listen()
        daemon = threading.Thread(target=answer_in_part, args=(listening,))
        daemon.start()
        with pytest.raises(NoDaemon, match="exited before responding"):
            ControlClient(None, None, (place,)).ask("status")
        daemon.join()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252"])
def test_an_invalid_file_still_locates_its_daemon(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "chronos.yaml"
    file.write_bytes(f"control_socket: {tmp_path}/own.sock\r\nqueues: [ # Büro\r\n".encode(encoding))
    assert ControlClient.find(str(file)).own == tmp_path / "own.sock"
