"""Redis, commands and the console show no secret that the application has kept out of its log."""

import re
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import httpx
import pytest

from chronosd import State
from chronosd.web.console.render import encode
from tests.support.apps.django_project import write_project
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.frameworks

APPLICATION = (Path(__file__).parent / "apps" / "planted_secrets.py").read_text()
SETTINGS = """
del TASKS
SECRET_KEY = "planted-key-secret"
CACHES = dict(default=dict(BACKEND="django.core.cache.backends.redis.RedisCache", LOCATION={!r}))
"""
SECRET = re.compile(r"planted-([\w-]+?)-secret")

SETUPS = {  # whether lines are stored, and the secrets that the setup's log shows
    "daemon": (True, "formatted dropped copied extra"),  # first: the others replace this log
    "loguru": (False, "formatted dropped copied"),
    "loguru_handler": (True, ""),
    "queue": (False, ""),
    "django": (True, ""),
    "processor_formatter": (True, "dropped copied"),
    "renderer": (False, ""),
}


class Denies(BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        body = b"<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>"
        self.send_response(403)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def endpoint():
    """Stands in for AWS."""
    with HTTPServer(("127.0.0.1", 0), Denies) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture
def client_url(fresh_server):
    return fresh_server.url


@pytest.fixture
def view(fresh_server):
    with connect(fresh_server.url) as redis:
        yield redis


def content_of(redis):
    readers = {
        b"string": redis.get,
        b"hash": redis.hgetall,
        b"set": redis.smembers,
        b"stream": redis.xrange,
        b"list": lambda key: redis.lrange(key, 0, -1),
        b"zset": lambda key: redis.zrange(key, 0, -1),
        b"none": repr,
    }
    return repr({key: readers[redis.type(key)](key) for key in redis.scan_iter()})


def pages_of(daemon, ids):
    link = daemon.ask("console", user="anna")["link"]
    paths = ["", "dead", "queues/default", *(f"tasks/default/{encode(task)}" for task in ids)]
    with httpx.Client(base_url=link.partition("login?")[0], timeout=LONG_S, trust_env=False) as browser:
        browser.get(link)
        return "".join(browser.get(path).raise_for_status().text for path in paths)


@pytest.mark.slow(in_gate=True)
def test_no_secret_is_stored_or_shown_unless_the_log_has_it(
    daemon, client, inspector, client_url, view, endpoint
):
    view.execute_command("ACL SETUSER planted-url-secret on nopass ~* +@all")  # so that the daemon can work
    one = daemon(
        redis_url=client_url.replace("://", "://planted-url-secret@"),
        config={
            "handlers": ["shop.tasks"],
            "django": "mysite.settings",
            "log": {"level": "info", "format": "json"},
            "http": {"listen": "127.0.0.1:0", "console": True},
        },
        env={
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": "none",
            "AWS_SHARED_CREDENTIALS_FILE": "none",
            "AWS_PROFILE": None,
        },
    )
    write_project(one.directory, {"tasks.py": APPLICATION}, SETTINGS.format(one.redis_url))
    refused = one.run_command("check", "-c", str(one.config_path)).stderr
    assert "cache.clear() deletes every task" in refused
    assert not SECRET.findall(refused)
    one.config_path.write_text(one.config_path.read_text() + "allow_shared_cache: true\n")
    one.start()

    def run(kind, **args):
        task_id = client.enqueue(kind, args, max_retry=0).id

        def at_rest():
            task = inspector.show_task("default", task_id)
            return task if task.is_sleeping or task.state is State.ARCHIVED else None

        return wait_until(at_rest)

    tasks = [run("handles"), run("fails", step="module"), run("fails", step="wrap")]
    assert tasks[0].is_sleeping
    for setup, (is_stored, _) in SETUPS.items():
        tasks.append(task := run("logs", setup=setup, endpoint=endpoint))
        assert "AccessDenied" in task.message.last_err
        assert (f"hello from {setup}" in str(task.log)) == is_stored, setup

    ids = [task.id for task in tasks]
    commands = [["check"], ["doctor"], ["status"], ["task", "errors"]]
    commands += [["task", "show", ids[0]], *(["task", "show", task_id, "--json"] for task_id in ids)]
    printed = [one.run_command(*words, "-c", str(one.config_path)) for words in commands]
    places = {
        "Redis": content_of(view),
        "commands": "".join(done.stdout + done.stderr for done in printed),
        "console": pages_of(one, ids),
    }
    logs = one.log_text() + "".join(path.read_text() for path in one.directory.glob("*.app.log"))
    logged = {f"{setup}-{name}" for setup, (_, names) in SETUPS.items() for name in names.split()}
    assert set(SECRET.findall(logs)) == logged
    for place, text in places.items():
        assert "hello from django" in text, place
        assert "hide_parameters" in text, place
        assert set(SECRET.findall(text)) <= logged, place
    assert all(done.returncode == 0 for done in printed)
    assert "UnicodeEncodeError" in places["Redis"]
