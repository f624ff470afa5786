"""Passwords in URLs are shown nowhere: not by commands, not in the log, not in errors, not by `ps`."""

import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest

from chronosd import Client
from chronosd.broker.connection.target import no_answer, parse
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.cli.toolkit.options import find_server
from chronosd.client.settings import settings
from chronosd.config.load import load
from chronosd.config.passwords import mask, mask_fields
from chronosd.config.schema import RedisConfig
from chronosd.errors import ConfigError
from chronosd.handlers.outcome import describe
from tests.support.daemons.daemon import Daemon
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until


@pytest.mark.parametrize(
    ("url", "shown"),
    [
        ("redis://127.0.0.1:6379/0", "redis://127.0.0.1:6379/0"),
        ("redis://hunter2@h:1/0", "redis://***@h:1/0"),
        ("rediss:///hun+ter/2=@h", "rediss://***@h"),
        ("valkey+sentinel://hunter2@a:1,b:2/m", "valkey+sentinel://***@a:1,b:2/m"),
        ("redis://ada@shop.example:hunter2@h", "redis://***@h"),
        ("unix://hunter2@/run/redis.sock", "unix://***@/run/redis.sock"),
        ("unix:///run/redis@6379.sock", "unix:///run/redis@6379.sock"),
        ("https://shop.example/@ada", "https://shop.example/@ada"),
        ("redis://:hunter2@h", "redis://:***@h"),
        ("redis://user:hunt:er2@h:1/0", "redis://user:***@h:1/0"),
        ("redis://user:hun/ter2@h:1/0", "redis://user:***@h:1/0"),
        ("redis://user:hunt@er2@h:1/0", "redis://user:***@h:1/0"),
        ("rediss://me:p%40w@h/1?ssl_password=hunter2&db=1", "rediss://me:***@h/1?ssl_password=***&db=1"),
        ("unix:///run/redis.sock?db=1", "unix:///run/redis.sock?db=1"),
        ("unix://u:hunter2@/run/redis.sock", "unix://u:***@/run/redis.sock"),
        ("unix:///run/x.sock?db=1&password=hunt@er2", "unix:///run/x.sock?db=1&password=***"),
    ],
)
def test_a_url_is_masked_alone_and_in_a_text(url: str, shown: str) -> None:
    assert mask(url) == mask(url, is_url=True) == shown
    assert mask(f"a@b ('{url}', c) d@e") == f"a@b ('{shown}', c) d@e"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("no answer from redis://:it's-hunter2@db:6379/0", "no answer from redis://:***@db:6379/0"),
        ("Settings(host='db', password='hunter 2')", "Settings(host='db', password=***)"),
    ],
)
def test_quotes_do_not_end_a_password_in_a_text(text: str, shown: str) -> None:
    assert mask(text) == shown


def test_a_value_that_was_meant_to_be_a_url_is_masked_whatever_it_holds() -> None:
    assert mask("u:hunter2@h", is_url=True) == "u:***@h"
    assert mask("redis://u:hun ter'2@h", is_url=True) == "redis://u:***@h"
    assert mask("unix:///x?password=hun ter2", is_url=True) == "unix:///x?password=***"
    assert mask("reddis://hunter2@h", is_url=True) == "reddis://***@h"


@pytest.mark.parametrize("redis", ["hunter2@h:6379", "{url: 'reddis://hunter/2@h:6379'}"])
def test_a_malformed_url_in_the_file_is_masked(tmp_path: Path, redis: str) -> None:
    (tmp_path / "chronos.yaml").write_text(f"redis: {redis}\nqueues: [default]\nhandlers: [shop]\n")
    with pytest.raises(ConfigError, match=r'must begin with .* \(got "\*\*\*@h:6379"\)'):
        load(tmp_path / "chronos.yaml")


def test_the_user_of_another_kind_of_url_stays_in_a_text() -> None:
    assert mask("cloning ssh://git@h/shop") == "cloning ssh://git@h/shop"


def test_a_long_text_without_passwords_takes_no_time() -> None:
    """A handler that logged a megabyte of such text kept its event loop busy for minutes."""
    began = time.thread_time()
    mask("a@b" + "://a:" * 200_000)
    mask("a@b" + "://a:" * 200_000, is_url=True)
    mask("a@b" + "redis://" * 20_000)
    mask("=" + "?password" * 50_000)
    mask_fields("'token': [" * 50_000 + "'a': " * 50_000)
    assert time.thread_time() - began < 10


def test_errors_about_a_url_do_not_quote_the_password_in_it() -> None:
    """With an unescaped / or # the parser took half of the password for the port, and quoted it."""
    for url in ("redis://u:hunter2/x@h", "redis://u:123/hunter2@h", "redis://u:hunter2#x@h", "u:hunter2@h"):
        with pytest.raises(ConfigError) as caught:
            Client(url, timeout=LONG_S)
        assert "hunter2" not in str(caught.value)
    target = parse("unix:///run/x.sock?password=hunter2")
    assert "hunter2" not in repr(target) + target.label
    error = ConnectionError("cannot reach redis://u:hunter2@h")
    assert "hunter2" not in str(no_answer(error, target))
    assert describe(error) == "ConnectionError: cannot reach redis://u:***@h"
    assert "hunter2" not in describe(ConnectionError("x" * 1970 + " redis://u:hunter2@" + "h" * 99))


def test_what_is_made_of_a_url_does_not_show_it() -> None:
    """Programs that report crashes send the `repr` of every local variable."""
    url = "redis://u:hunter2@h"
    assert "hunter2" not in repr(
        [settings(url, namespace="n"), RedisConfig(url=url), Client(url, timeout=LONG_S)]
    )
    assert "hunter2" not in repr(find_server(None, url, None))


@pytest.fixture
def guarded_url(tmp_path: Path) -> Iterator[str]:
    """A server that wants a password, and the URL that has it as a parameter."""
    with EmbeddedServer(tmp_path / "guarded", extra_args=("--requirepass", "hunter2")) as server:
        yield f"{server.url}?password=hunter2"


def test_neither_commands_nor_the_log_show_a_password_that_is_a_parameter(
    daemon: Callable[..., Daemon], guarded_url: str
) -> None:
    """`check` and a refused reload showed `unix://...?password=` in full."""
    one = daemon(redis_url=guarded_url).start()
    said = [
        one.run_command(*words, "-c", str(one.config_path)) for words in (["check"], ["status"], ["doctor"])
    ]
    one.config_path.write_text(one.config_path.read_text().replace("=hunter2", "=hunter2x"))
    said.append(one.run_command("reload", "--wait", "-c", str(one.config_path)))
    said.append(one.run_command("queue", "ls", "-c", str(one.config_path)))
    assert "password=***" in said[0].stdout
    assert "password=***" in said[3].stderr
    assert one.stop() == 0
    assert "hunter2" not in one.log_text() + "".join(done.stdout + done.stderr for done in said)


def test_the_command_line_of_a_command_does_not_show_the_password_of_its_url(proxy: Proxy) -> None:
    """`ps` showed it to every user of the machine."""
    proxy.mode = "mute"
    url = proxy.url.replace("redis://", "redis://u:hunter2@")
    command = [sys.executable, "-m", "chronosd", "queue", "ls", "--redis", url]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        shown = psutil.Process(process.pid)
        wait_until(lambda: "u:***@" in " ".join(shown.cmdline()), what="the command line to be replaced")
        assert "hunter2" not in " ".join(shown.cmdline())
        process.kill()


@pytest.mark.parametrize("reload", [True, False])
def test_a_new_password_in_the_file_is_used_for_every_new_connection(
    daemon: Callable[..., Daemon], tmp_path: Path, reload: bool
) -> None:
    """Also without a reload: the program that replaces a secret may know of no daemon."""
    secret = tmp_path / "secret"
    secret.write_text("first\n")
    with EmbeddedServer(tmp_path / "guarded", extra_args=("--requirepass", "first")) as server:
        one = daemon(config={"redis": {"url": server.url, "password_file": str(secret)}}).start()
        with connect(f"{server.url}?password=first") as redis:
            redis.config_set("requirepass", "second")
            secret.write_text("second\n")
            if reload:
                assert one.run_command("reload", "--wait", "-c", str(one.config_path)).returncode == 0
            redis.execute_command("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes")
        with Client(f"{server.url}?password=second", namespace=one.namespace, timeout=LONG_S) as client:
            ids = {client.enqueue("count", {}, delay=delay).id for delay in (None, 0.1)}
        wait_until(lambda: set(one.ledger.ends()) >= ids, what=f"the tasks:\n{one.log_tail()}")
        assert one.stop() == 0


HTTP_HANDLERS = """
import logging
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import httpx
from chronosd import handler
from pydantic import TypeAdapter

class Chat(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200 if self.path.startswith("/hooks/") else 500)
        self.end_headers()

    def log_message(self, *_): ...

def get(path):
    with HTTPServer(("127.0.0.1", 0), Chat) as chat:
        threading.Thread(target=chat.handle_request).start()
        httpx.get(f"http://127.0.0.1:{chat.server_port}{path}", trust_env=False).raise_for_status()

@handler("post")
def post(hook: int):
    get(f"/hooks/hunter{hook}")
    logging.getLogger("httpx2").info("HTTP Request: GET http://shop/hooks/hunter%d", hook)  # as httpx2 does

@handler("validate")
def validate(number: int):
    TypeAdapter(int).validate_python({"password": f"hunter{number}"})

@handler("fetch", retry={"base": "1ms"}, retry_on=httpx.HTTPStatusError)
def fetch(api_key: str, max_tokens: int):
    assert api_key.startswith("hunter")
    get(f"/v1?api_key={api_key}")
"""


def test_the_secrets_of_requests_reach_neither_the_log_nor_errors_nor_the_history(
    daemon, client, inspector, redis, ns
) -> None:
    config = {"handlers": ["handlers"], "history": {"keep": "1d"}, "log": {"root_level": "info"}}
    one = daemon(handlers=HTTP_HANDLERS, config=config).start()
    client.enqueue("post", {"hook": 2})
    task = client.enqueue("fetch", {"api_key": "hunter2", "max_tokens": 5}, max_retry=1)
    client.enqueue("validate", {"number": 2}, max_retry=0, task_id="invalid")
    wait_until(lambda: len(inspector.ended_tasks().tasks) == 3, what="all records")
    assert one.stop() == 0
    posted, fetched = (inspector.ended_tasks(kind=kind).tasks[0] for kind in ("post", "fetch"))
    assert (posted.outcome, fetched.attempt) == ("succeeded", 2)
    assert fetched.args == '{"api_key":"***masked***","max_tokens":5}'
    assert "/v1?api_key=***" in fetched.error
    queue = ns.queue("default")
    stored = [redis.hgetall(queue.task(task_id)) for task_id in (task.id, "invalid")]
    assert "hunter2" not in f"{one.log_text()}{stored}{redis.xrange(queue.ended)}"
    assert "input_value={'password': '***'}" in one.log_text()


def test_the_level_debug_brings_back_the_lines_of_httpx(daemon, client) -> None:
    config = {"handlers": ["handlers"], "log": {"level": "info", "root_level": "debug"}}
    one = daemon(handlers=HTTP_HANDLERS, config=config).start()
    client.enqueue("post", {"hook": 2})
    wait_until(lambda: "HTTP Request: GET" in one.log_text(), what="httpx's line")
