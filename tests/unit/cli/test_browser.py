"""``chronosd console`` hands its login link to a browser, but not on a command line."""

import json
import os
import sys
import webbrowser
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from chronosd.cli import browser
from chronosd.cli.main import main
from chronosd.ipc.control_client import ControlClient
from tests.support.waiting import LONG_S, wait_until

LINK = "http://127.0.0.1:9980/login?once=hunter2"
BROWSER = """
import http.client, json, os, socket, sys, urllib.parse
url = urllib.parse.urlsplit(sys.argv[2])
location = None
if not url.query:  # otherwise it is the link itself, at which no server listens
    idle = socket.create_connection((url.hostname, url.port))
    connection = http.client.HTTPConnection(url.netloc)
    connection.request("GET", "/")
    location = connection.getresponse().getheader("location")
with open(sys.argv[1] + ".new", "w") as file:
    json.dump([sys.argv, location], file)
os.rename(file.name, sys.argv[1])
"""


@pytest.fixture
def desktop(monkeypatch, capsys):
    class Daemon:
        def demand(self, *_, **__):
            return {"link": LINK}

    monkeypatch.setattr(ControlClient, "find", lambda *_: Daemon())
    monkeypatch.setenv("DISPLAY", ":0")
    monkeypatch.delenv("SSH_CONNECTION", raising=False)

    def run(open_browser):
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        monkeypatch.setattr(webbrowser, "open", open_browser)
        assert main(["console"]) == 0
        out, err = capsys.readouterr()
        assert out == f"{LINK}\n"
        return err

    return run


@pytest.mark.integration
def test_the_browser_reaches_the_link_which_is_not_on_its_command_line(desktop, tmp_path):
    seen = tmp_path / "seen"
    assert desktop(webbrowser.GenericBrowser([sys.executable, "-c", BROWSER, str(seen), "%s"]).open) == ""
    wait_until(seen.exists)
    words, location = json.loads(seen.read_text())
    assert "hunter2" not in str(words)
    assert location == LINK


@pytest.mark.integration
def test_another_user_is_not_redirected(monkeypatch):
    answers = []

    def visit(url):
        connection = HTTPConnection(urlsplit(url).netloc, timeout=LONG_S)
        connection.request("GET", "/")
        answer = connection.getresponse()
        answers.append((answer.status, answer.getheader("location"), b"hunter2" in answer.read()))
        connection.close()
        return False

    monkeypatch.setattr(webbrowser, "open", visit)
    monkeypatch.setattr(os, "geteuid", lambda own=os.geteuid(): own + 1)  # noqa: B008 - read before the patch
    assert not browser.open_privately(LINK)
    assert answers == [(403, None, False)]


def test_without_a_browser_the_command_says_so(desktop):
    assert "paste it" in desktop(lambda _: False)


def test_no_browser_is_opened_in_an_ssh_session(desktop, monkeypatch):
    monkeypatch.setenv("SSH_CONNECTION", "127.0.0.1 50000 127.0.0.1 22")
    opened = []
    assert (desktop(opened.append), opened) == ("", [])
