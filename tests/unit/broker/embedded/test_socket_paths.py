"""Sockets in directories that every user can write to: who put them there decides whether they are used."""

import os
import socket
import stat
from pathlib import Path

import pytest

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.embedded.url import resolve
from chronosd.errors import ChronosError
from chronosd.ipc.control_client import ControlClient


@pytest.mark.root
def test_a_command_does_not_ask_a_daemon_of_another_user(tmp_path: Path) -> None:
    """Another user could listen where a command expects the daemon, and answer `stop` with "stopped"."""
    config = tmp_path / "chronos.yaml"
    config.write_text("control_socket: open/control.sock\n")
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o1777)
    place = tmp_path / "open" / "control.sock"
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(place))
        listener.listen()
        listener.setblocking(False)
        os.chown(place, 12345, 12345)
        with pytest.raises(ChronosError, match=r"control\.sock belongs to user 12345, and every user can"):
            ControlClient.find(str(config)).ask("stop", timeout_s=1)
        with pytest.raises(BlockingIOError):
            listener.accept()


@pytest.mark.root
def test_a_socket_that_another_user_put_in_an_open_directory_is_not_connected_to(tmp_path: Path) -> None:
    """Root's client in /tmp sent its tasks to whoever had made /tmp/.chronosd with a socket in it."""
    (tmp_path / ".chronosd").mkdir(mode=0o755)
    (tmp_path / ".chronosd" / "server.sock").touch()
    os.chown(tmp_path / ".chronosd", 12345, 12345)
    resolve("embedded://", tmp_path)  # only its owner can have wanted it there
    tmp_path.chmod(0o1777)
    with pytest.raises(ChronosError, match=r"\.chronosd belongs to user 12345, and every user can write to"):
        Client(f"embedded://{tmp_path}/.chronosd")
    os.chown(tmp_path, 12345, 12345)
    resolve("embedded://", tmp_path)  # the configuration is theirs as well


def test_a_link_to_a_state_directory_is_not_followed_from_an_open_directory(tmp_path: Path) -> None:
    """Another user could have had root's server write into, and close, a directory of their choice."""
    (tmp_path / "chosen").mkdir(mode=0o755)
    (tmp_path / "state").symlink_to(tmp_path / "chosen")
    tmp_path.chmod(0o1777)
    with pytest.raises(ChronosError, match="is not a directory"):
        EmbeddedServer(tmp_path / "state").start()
    assert stat.S_IMODE((tmp_path / "chosen").stat().st_mode) == 0o755
