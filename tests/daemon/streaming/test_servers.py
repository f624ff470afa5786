"""A reader follows a task on each form of server, with or without notifications."""

from contextlib import ExitStack

import pytest

from chronosd import Client
from tests.support.manual.documents import acl_rules
from tests.support.servers.notification_filter import NotificationFilter
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.servers.tls import CERTIFICATE, TlsEnd
from tests.support.waiting import LONG_S

HANDLERS = """
import os, time

def answer(task):
    yield "first"
    task.step("draft", task.emit, "draft")
    task.sleep("review", 0.01)
    yield "waiting"
    while not os.path.exists(task.args):
        time.sleep(0.01)
    yield "last"
"""


@pytest.fixture(
    params=["tls", pytest.param("sentinel", marks=pytest.mark.slow), "cluster", "acl", "no tracking"]
)
def url(request, tmp_path, redis_url):
    with ExitStack() as stack:
        match request.param:
            case "tls":
                yield stack.enter_context(TlsEnd(redis_url)).url(f"ssl_ca_certs={CERTIFICATE}")
            case "sentinel":
                yield stack.enter_context(Sentinels(tmp_path)).url
            case "cluster":
                yield request.getfixturevalue("cluster").url
            case "acl":
                server = request.getfixturevalue("fresh_server")
                rules = [rule.replace("PASSWORD", "secret") for rule in acl_rules()]
                admin = stack.enter_context(connect(server.url))
                admin.execute_command("ACL", "SETUSER", "chronosd", *rules, "~*")
                yield f"{server.url}?username=chronosd&password=secret"
            case "no tracking":
                yield stack.enter_context(NotificationFilter(redis_url)).url


def test_a_reader_gets_the_output_as_it_grows(url, daemon, namespace, tmp_path):
    config = {"handlers": {"answer": "handlers:answer"}}
    with (
        daemon(handlers=HANDLERS, config=config, redis_url=url).start(),
        Client(url, namespace=namespace, timeout=LONG_S) as client,
    ):
        pieces = iter(client.stream(client.enqueue("answer", str(tmp_path / "go")), timeout=LONG_S))
        assert [next(pieces) for _ in range(3)] == ["first", "draft", "waiting"]
        (tmp_path / "go").touch()
        assert [*pieces] == ["last"]
