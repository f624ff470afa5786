"""A conditional logging set-up masks a token as in a plain program."""

import subprocess
import sys

import pytest

from chronosd import State
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

STRUCTLOG = """
import structlog
logger = structlog.get_logger()
processors = [lambda _, __, event: event["event"].replace("s3cret", "***")]
"""
LOGGING = """
import logging

class Mask(logging.Formatter):
    def format(self, record):
        return super().format(record).replace("s3cret", "***")

masking = logging.FileHandler("own.log")
masking.setFormatter(Mask())
logger, root = logging.getLogger("bank"), logging.getLogger()
"""
TASK = """
def pay(task):
    logger.warning("token s3cret")
    if task:
        raise RuntimeError("declined")
"""


def slow(*values, id):
    return pytest.param(*values, id=id, marks=pytest.mark.slow)


def take_own_log(one):
    path = one.directory / "own.log"
    text = path.read_text() if path.exists() else ""
    path.unlink(missing_ok=True)
    return text


@pytest.fixture
def project(daemon):
    """Returns a daemon for a set-up, after it has shown that the set-up masks in a plain program."""

    def make(set_up):
        one = daemon(handlers=set_up + TASK, config={"handlers": {"pay": "handlers:pay"}})
        program = [sys.executable, "-B", "-c", "import handlers; handlers.pay(None)"]
        printed = subprocess.check_output(program, cwd=one.directory, text=True, timeout=LONG_S)
        assert printed + take_own_log(one) == "token ***\n"
        return one

    return make


@pytest.mark.parametrize(
    "set_up",
    [
        pytest.param(STRUCTLOG + "structlog.configure_once(processors)", id="configure_once"),
        slow(STRUCTLOG + "structlog.is_configured() or structlog.configure(processors)", id="is_configured"),
        pytest.param(LOGGING + "if not root.handlers: root.addHandler(masking)", id="root"),
    ],
)
def test_the_token_is_masked_in_the_log_and_not_stored(project, client, inspector, queue, set_up):
    one = project(set_up).start()
    task = client.enqueue("pay", {}, max_retry=0)
    wait_until(lambda: queue.size(State.ARCHIVED))
    text = one.log_text() + take_own_log(one)
    assert ("token ***" in text, "s3cret" in text) == (True, False)
    assert inspector.show_task("default", task.id).log is None


def test_the_manual_s_processor_adds_the_task_s_id_only_in_a_task(project, client):
    (recipe,) = (block for block in blocks("runtime", "python") if "add_task_id" in block)
    render = "lambda _, __, event: event.get('task_id', 'token') + ' ***'"
    set_up = f"import contextlib, chronosd\n{recipe}structlog.configure_once([add_task_id, {render}])"
    one = project(STRUCTLOG + set_up).start()
    task = client.enqueue("pay", {}, max_retry=0)
    wait_until(lambda: f"{task.id} ***" in one.log_text())
