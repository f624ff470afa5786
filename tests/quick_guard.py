"""Fails a unit test that starts a process or opens a connection without the marker ``integration``."""

import sys
import threading
from collections.abc import Iterator

import pytest

_EVENTS = {"os.fork", "os.forkpty", "os.posix_spawn", "os.system", "socket.connect", "subprocess.Popen"}

_seen: list[tuple[str, threading.Thread]] = []


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "integration: a unit test that starts a process or opens a connection")
    sys.addaudithook(_note)


def _note(event: str, _arguments: object) -> None:
    if event in _EVENTS:
        _seen.append((event, threading.current_thread()))


@pytest.fixture(autouse=True)
def _quick_tests_stay_in_process(request: pytest.FixtureRequest) -> Iterator[None]:
    of_earlier_tests = set(threading.enumerate()) - {threading.current_thread()}
    _seen.clear()
    yield
    events = sorted({event for event, thread in _seen if thread not in of_earlier_tests})
    if events and request.node.get_closest_marker("quick"):
        pytest.fail(
            f"the test calls {', '.join(events)}: mark it with pytest.mark.integration", pytrace=False
        )
