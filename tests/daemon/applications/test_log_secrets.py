"""Secrets that an application keeps out of its own log reach neither the daemon's log nor Redis."""

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from chronosd import Inspector
from tests.support.daemons.running import Application
from tests.support.manual.documents import blocks

TOKEN = "planted-token"
UPLOAD = f"""
import logging
import botocore.session
import chronosd

def call(task):
    s3 = botocore.session.get_session().create_client(
        "s3", "us-east-1", endpoint_url=task.args,
        aws_access_key_id="fake", aws_secret_access_key="fake", aws_session_token="{TOKEN}",
    )
    logging.getLogger("shop").info("uploading")
    s3.head_bucket(Bucket="invoices")
"""
FILTERING_HANDLER = """
file = logging.FileHandler("shop.log")
file.setLevel("INFO")
logging.root.handlers = [file, chronosd.TaskLogHandler()]
logging.root.setLevel("DEBUG")
"""
LOGURU = """
from loguru import logger

class InterceptHandler(logging.Handler):
    def emit(self, record):
        logger.log(record.levelname, record.getMessage())

logger.remove()
logger.add("shop.log", level="INFO")
logger.add(chronosd.TaskLogHandler())
logging.basicConfig(handlers=[InterceptHandler()], level=0)
"""
OFFLINE = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": "/dev/null",
    "AWS_SHARED_CREDENTIALS_FILE": "/dev/null",
    "no_proxy": "*",
}


class Refusing(BaseHTTPRequestHandler):
    def do_POST(self):  # noqa: N802, RUF100
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(403)
        self.end_headers()

    do_HEAD = do_POST  # noqa: N815, RUF100

    def log_message(self, *_):
        pass


@pytest.fixture
def fail(daemon, client):
    """Runs ``call`` against a server that refuses. Returns all logs, and the stored task as text."""

    def fail(source):
        config = {"handlers": {"call": "handlers:call"}, "log": {"format": "json"}}
        app = Application(daemon(handlers=source, config=config, env=OFFLINE).start(), client)
        info = app.enqueue("call", f"http://127.0.0.1:{server.server_port}")
        app.wait_logged("task archived")
        assert app.daemon.stop() == 0
        logs = app.daemon.log_text() + "".join(map(Path.read_text, app.daemon.directory.glob("shop.log")))
        return logs, repr(Inspector.sharing(client).show_task("default", info.id))

    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield fail
        server.shutdown()


@pytest.mark.frameworks
@pytest.mark.parametrize("setup", [FILTERING_HANDLER, LOGURU], ids=["handler", "loguru"])
def test_botocores_debug_lines_are_left_to_the_applications_handler(fail, setup):
    logs, stored = fail(UPLOAD + setup)
    for text in (logs, stored):
        assert "uploading" in text
        assert "403" in text
        assert TOKEN not in text


def test_the_recipe_of_the_manual_redacts_an_error(fail):
    (recipe,) = (block for block in blocks("security", "python") if "webhook" in block)
    call = f"""
import logging
logging.getLogger("httpx").setLevel("WARNING")
PATH = "/{TOKEN}"

def call(task):
    notify(task.args + PATH, "hello")
"""
    for text in fail(recipe + call):
        assert "webhook returned 403" in text
        assert TOKEN not in text
