"""The socket of the web process, and when that process is forked."""

import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from chronosd.config.load import parse
from chronosd.supervisor.processes import fork, interpreter, web
from chronosd.supervisor.selector import Selector
from tests.support.waiting import LONG_S, wait_until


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


def config_of(listen):
    text = f"queues: [q]\nhandlers: {{k: m:f}}\nhttp: {{listen: '{listen}', console: true}}\n"
    return parse(text, source="chronos.yaml", base=Path("/"))


class Supervisor(ExitStack):
    """Has a `Web` on port 0, whose process exits at once."""

    def __init__(self, exit_code=0):
        super().__init__()
        self._selector = self.enter_context(closing(Selector()))
        self.web = web.Web(config_of("127.0.0.1:0"), "redis://localhost", lambda _: exit_code, self._selector)
        self.callback(self.web.stop)
        self._others = set(fork.children)
        self.web.open()

    def turn(self):
        """Returns whether there is a web process afterwards."""
        self._selector.dispatch(self._selector.wait(0))
        if self.web.due_at == 0:  # not after a backoff
            self.web.tick(time.monotonic())
        return not self._others.issuperset(fork.children)

    def request(self):
        connection = self.enter_context(closing(HTTPConnection(self.web.address, timeout=LONG_S)))
        connection.request("GET", "/")
        return connection

    def reload(self, listen):
        self.web.reserve(config_of(listen))
        self.web.apply(config_of(listen))


@pytest.mark.integration
@pytest.mark.parametrize(
    "demand",
    [
        Supervisor.request,
        lambda supervisor: supervisor.web.login_link("ada"),
        lambda supervisor: supervisor.reload(supervisor.web.address),
    ],
    ids=["connection", "login link", "fixed port"],
)
def test_on_port_0_the_process_is_forked_on_demand_also_after_reloads(demand):
    with Supervisor() as supervisor:
        assert not supervisor.turn()
        for listen in ("127.0.0.1:0", "localhost:0"):
            supervisor.reload(listen)
            assert not supervisor.turn()
        assert supervisor.web.due_at == float("inf")
        demand(supervisor)
        wait_until(supervisor.turn)


@pytest.mark.integration
def test_a_request_that_still_waits_at_the_stop_is_answered():
    with Supervisor() as supervisor:
        connection = supervisor.request()
        supervisor.web.stop()
        answer = connection.getresponse()
        assert (answer.status, b"has stopped" in answer.read()) == (503, True)


@pytest.mark.integration
def test_a_request_is_answered_if_the_process_cannot_start():
    with Supervisor(exit_code=1) as supervisor:
        connection = supervisor.request()
        wait_until(supervisor.turn)
        wait_until(lambda: not supervisor.turn())
        answer = connection.getresponse()
        assert (answer.status, b"has failed" in answer.read()) == (503, True)


@pytest.mark.integration
@pytest.mark.parametrize(("exit_code", "is_kept"), [(interpreter.EXIT_OTHER_VERSION, True), (0, False)])
def test_a_link_outlives_only_a_process_that_could_not_use_its_interpreter(monkeypatch, exit_code, is_kept):
    monkeypatch.setattr(web, "make_link", lambda key, *_: key.hex())
    with Supervisor(exit_code) as supervisor:
        link = supervisor.web.login_link("ada")
        assert supervisor.turn()
        wait_until(lambda: not supervisor.turn())
        assert (supervisor.web.login_link("ada") == link) is is_kept


@pytest.mark.integration
def test_a_link_does_not_outlive_the_process_that_a_reload_replaces(monkeypatch):
    """Only that process knows whether the link has been used."""
    monkeypatch.setattr(web, "make_link", lambda key, *_: key.hex())
    with Supervisor() as supervisor:
        link = supervisor.web.login_link("ada")
        assert supervisor.turn()
        supervisor.reload("127.0.0.1:0")
        assert supervisor.web.login_link("ada") != link
