"""A conditional logging set-up masks a token as in a plain program, or else chronosd warns of it."""

import json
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
GUARDED = "if not {0}.hasHandlers(): {0}.addHandler(masking)"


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


def warnings_of_check(one):
    warnings = json.loads(one.run_command("check", "--json").stdout)["warnings"]
    return [warning["message"] for warning in warnings if "hasHandlers" in warning["message"]]


@pytest.mark.parametrize(
    "set_up",
    [
        pytest.param(STRUCTLOG + "structlog.configure_once(processors)", id="configure_once"),
        slow(STRUCTLOG + "structlog.is_configured() or structlog.configure(processors)", id="is_configured"),
        slow(LOGGING + "logger.propagate = False\n" + GUARDED.format("logger"), id="remedy"),
        slow(LOGGING + "logging.basicConfig(handlers=[masking], force=True)", id="remedy_for_root"),
        slow(LOGGING + "while root.hasHandlers(): root.handlers.pop()\nroot.addHandler(masking)", id="reset"),
    ],
)
def test_the_token_is_masked_in_the_log_and_in_redis(project, client, inspector, queue, set_up):
    one = project(set_up).start()
    task = client.enqueue("pay", {}, max_retry=0)
    wait_until(lambda: queue.size(State.ARCHIVED))
    for text in (one.log_text() + take_own_log(one), repr(inspector.show_task("default", task.id))):
        assert ("token ***" in text, "s3cret" in text) == (True, False)
    assert warnings_of_check(one) == one.log_records("logging warning") == []


@pytest.mark.parametrize(
    ("test", "remedy"),
    [
        pytest.param(GUARDED.format("logger"), "`propagate` to False", id="named"),
        slow(GUARDED.format("root"), "force=True", id="root"),
        slow(
            "if logger.hasHandlers(): logger.handlers.clear()\nelse: logger.addHandler(masking)",
            "",
            id="else",
        ),
        slow("logging.LoggerAdapter(root).hasHandlers() or root.addHandler(masking)", "force", id="adapter"),
    ],
)
def test_check_and_the_start_name_a_test_that_finds_only_our_handler(project, test, remedy):
    one = project(LOGGING + test).start()
    (record,) = wait_until(lambda: one.log_records("logging warning"))
    assert f"handlers.py:{len(LOGGING.splitlines()) + 1}: " in record["warning"]
    assert remedy in record["warning"]
    assert warnings_of_check(one) == [record["warning"]]


@pytest.mark.parametrize(
    "removal",
    [
        "logger.handlers.clear()",
        slow("logger.handlers = []", id="assignment"),
        slow("for old in logger.handlers[:]:\n        logger.removeHandler(old)", id="loop"),
    ],
)
def test_a_test_that_only_guards_the_removal_of_handlers_gets_no_warning(project, removal):
    one = project(f"{LOGGING}if logger.hasHandlers():\n    {removal}\nlogger.addHandler(masking)")
    assert warnings_of_check(one) == []


@pytest.mark.slow
def test_a_library_s_test_gets_no_warning(daemon):
    config = {"handlers": {"pay": "handlers:pay"}, "pythonpath": [".", "site-packages"]}
    one = daemon(handlers="from library import logger" + TASK, config=config)
    (one.directory / "site-packages").mkdir()
    (one.directory / "site-packages" / "library.py").write_text(LOGGING + GUARDED.format("logger"))
    assert warnings_of_check(one) == []
    assert (one.directory / "own.log").exists()


def test_the_manual_s_processor_adds_the_task_s_id_only_in_a_task(project, client):
    (recipe,) = (block for block in blocks("runtime", "python") if "add_task_id" in block)
    render = "lambda _, __, event: event.get('task_id', 'token') + ' ***'"
    set_up = f"import contextlib, chronosd\n{recipe}structlog.configure_once([add_task_id, {render}])"
    one = project(STRUCTLOG + set_up).start()
    task = client.enqueue("pay", {}, max_retry=0)
    wait_until(lambda: f"{task.id} ***" in one.log_text())
