"""The socket of the web process, where it is a path."""

from __future__ import annotations

from pathlib import Path

import pytest

from chronosd.supervisor.processes import web


@pytest.mark.integration
def test_the_socket_of_a_killed_daemon_is_replaced_and_that_of_a_running_one_is_not(tmp_path: Path) -> None:
    place = tmp_path / "web.sock"
    address = f"unix:{place}"
    web.listen(address).close()  # as a killed daemon leaves it
    assert place.is_socket()
    running = web.listen(address)
    assert place.stat().st_mode & 0o777 == 0o660
    with pytest.raises(OSError, match="Address already in use"):
        web.listen(address)
    web.close(running, address)
    assert not place.exists()


def test_a_file_that_is_no_socket_is_left_alone(tmp_path: Path) -> None:
    place = tmp_path / "notes"
    place.write_text("mine")
    with pytest.raises(OSError, match=r"http\.listen: cannot listen on"):
        web.listen(f"unix:{place}")
    assert place.read_text() == "mine"
