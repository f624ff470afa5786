"""A logging set-up masks in a worker what it masks in a plain script, and stores only lines of its log."""

import json
import re
import subprocess
import sys
import textwrap

import pytest

from chronosd import State
from tests.support.manual.documents import recipe
from tests.support.waiting import LONG_S, wait_until

CARD = "4242" * 4
PRELUDE = f"""
import json, logging, logging.config, logging.handlers, queue, sys

root, bank = logging.getLogger(), logging.getLogger("bank")
write, finish = bank.error, lambda: None

def hidden(text):
    return text.replace("{CARD}", "****")

class Mask(logging.Formatter):
    def format(self, record):
        return hidden(super().format(record))

def hide(record):
    record.msg, record.args = hidden(record.getMessage()), ()
    return True

def hide_in_copy(record):
    return logging.makeLogRecord(vars(record) | dict(msg=hidden(record.getMessage()), args=()))

class Hiding:
    def __init__(self, stream):
        self.write, self.flush = lambda text: stream.write(hidden(text)), stream.flush

def masked(handler):
    handler.setFormatter(Mask())
    return handler

def task_log():
    import chronosd
    return chronosd.TaskLogHandler()
"""
PROGRAM = f"""
import logging.config, structlog
def run(name, set_up):
    names = dict(__name__="shop")
    exec({PRELUDE!r} + set_up, names)
    names["write"]("card " + "4242" * 4 + " in <" + name + ">")
    names["finish"]()

# A new worker for each set-up would cost more than all the rest, so each task undoes its set-up.
def pay(task):
    methods = logging.Formatter.format, logging.Formatter.formatMessage
    factory, structlogs = logging.getLogRecordFactory(), structlog.get_config()
    run(*task.args)
    logging.Formatter.format, logging.Formatter.formatMessage = methods
    logging.setLogRecordFactory(factory)
    structlog.configure(**structlogs)
    logging.lastResort.filters = []
    for logger in map(logging.getLogger, ("", "bank", "shop")):
        logger.handlers, logger.filters = [], []
    raise ValueError("declined")
"""
# One interpreter forks for each set-up, because its start costs more than all the rest.
PLAIN = """
import json, os, sys, program
for name, set_up in json.load(sys.stdin).items():
    if not os.fork():
        program.run(name, set_up)
        sys.stdout.flush()
        os._exit(0)
    assert os.wait()[1] == 0, name
"""

STORED = {
    "a logger's filter": "bank.addFilter(hide)",
    "a logger's filter that copies": "bank.addFilter(hide_in_copy); logging.basicConfig()",
    "a record factory": """
        make = logging.getLogRecordFactory()
        logging.setLogRecordFactory(lambda *args, **kwargs: hide(record := make(*args, **kwargs)) and record)
    """,
    "a patch of Formatter": """
        plain = logging.Formatter.format
        logging.Formatter.format = lambda self, record: hidden(plain(self, record))
    """,
    "a patch of Formatter, then basicConfig": """
        plain = logging.Formatter.formatMessage
        logging.Formatter.formatMessage = lambda self, record: hidden(plain(self, record))
        logging.basicConfig()
    """,
    "a filter on lastResort": "logging.lastResort.addFilter(hide)",
    "basicConfig, then a loop": """
        logging.basicConfig(format="%(levelname)s %(message)s")
        for handler in root.handlers:
            handler.addFilter(hide_in_copy)
    """,
    "basicConfig, then a formatter": "logging.basicConfig(); masked(root.handlers[0])",
    "basicConfig, then a method": """
        logging.basicConfig()
        root.handlers[0].format = lambda record: hidden(record.getMessage())
    """,
    "a console and the handler": "root.handlers = [masked(logging.StreamHandler()), masked(task_log())]",
    "the manual's dictConfig": recipe("runtime", "python", "LOGGING = {")
    + recipe("runtime", "python", "dictConfig(LOGGING)"),
    "the manual's structlog": recipe("runtime", "python", "LoggerFactory")
    + "write = structlog.get_logger('bank').error",
    "structlog's defaults on a logger": """
        import structlog
        bank.addFilter(hide)
        write = structlog.wrap_logger(bank).error
    """,
    "structlog with only a factory": """
        import structlog
        root.handlers = [masked(logging.StreamHandler()), masked(task_log())]
        structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())
        write = structlog.get_logger("bank").error
    """,
    "the manual's loguru": recipe("runtime", "python", "from loguru") + "write = logger.error",
}
NOT_STORED = {
    "basicConfig with a handler": "logging.basicConfig(handlers=[masked(logging.StreamHandler())])",
    "basicConfig with a stream": "logging.basicConfig(stream=Hiding(sys.stdout))",
    "basicConfig, then a stream": "logging.basicConfig(); root.handlers[0].setStream(Hiding(sys.stderr))",
    "unless the root has handlers": "if not root.handlers: root.addHandler(masked(logging.StreamHandler()))",
    "unless a logger has handlers": "bank.hasHandlers() or bank.addHandler(masked(logging.StreamHandler()))",
    "a handler with its own emit": """
        class Printer(logging.Handler):
            def emit(self, record):
                print(hidden(record.getMessage()), flush=True)
        root.addHandler(Printer())
    """,
    "a queue": """
        listener = logging.handlers.QueueListener(queue.Queue(), masked(logging.StreamHandler()))
        root.addHandler(logging.handlers.QueueHandler(listener.queue))
        listener.start()
        finish = listener.stop
    """,
    "a buffer": "root.addHandler(logging.handlers.MemoryHandler(9, target=masked(logging.StreamHandler())))",
    "a pager": """
        root.addHandler(pager := logging.StreamHandler())
        pager.setLevel("ERROR")
        pager.addFilter(hide)
    """,
    "a private JSON file beside a console": """
        private = logging.FileHandler("private.json")
        private.format = lambda record: json.dumps(record.getMessage())
        root.handlers = [masked(logging.StreamHandler()), private]
    """,
    "a private JSON file with a filter": """
        private = logging.FileHandler("private.json")
        private.format = lambda record: json.dumps(record.getMessage())
        private.addFilter(lambda record: record.name == "bank")
        root.handlers = [private, masked(logging.StreamHandler())]
    """,
    "structlog's own printing": """
        import structlog
        structlog.configure([lambda _, __, event: hidden(event["event"])])
        write = structlog.get_logger().error
    """,
}
HARMLESS = {
    "basicConfig unless there are handlers": "if not root.handlers: logging.basicConfig()",
    "a warning through absl": "from absl import logging as absl; absl.warning('started')",
}
FLASK = "import flask; from flask.logging import default_handler; app = flask.Flask('shop')\n"
FLASKS_HANDLER = FLASK + "default_handler.addFilter(hide); write = app.logger.error\n"


def cards(text, name):
    return set(re.findall(rf"card (\S+) in <{re.escape(name)}>", text))


def stored_texts(inspector, task):
    log = inspector.show_task("default", task.id).log
    return [line.text for line in log.lines] if log else []


@pytest.fixture
def compare(daemon, client, inspector, queue):
    """Runs each set-up as a plain script and in a worker, and checks that both show the same card.

    Returns the forms of the card that the plain scripts show, and those that the attempts store.
    """

    def compare(set_ups):
        set_ups = {name: textwrap.dedent(set_up) for name, set_up in set_ups.items()}
        one = daemon(config={"handlers": {"pay": "program:pay"}}, concurrency=1)
        (one.directory / "program.py").write_text(PROGRAM)
        (one.directory / "masks.py").write_text(recipe("runtime", "python", "# masks.py"))
        options = {"cwd": one.directory, "text": True, "stderr": subprocess.STDOUT, "timeout": LONG_S}
        plain = subprocess.check_output(
            [sys.executable, "-B", "-c", PLAIN], input=json.dumps(set_ups), **options
        )

        tasks = {name: client.enqueue("pay", [name, set_up], max_retry=0) for name, set_up in set_ups.items()}
        one.start()
        wait_until(lambda: queue.size(State.ARCHIVED) == len(tasks))
        assert one.stop() == 0
        shown = {name: cards(plain, name) for name in set_ups}
        assert {name: cards(one.log_text(), name) for name in set_ups} == shown
        stored = {name: stored_texts(inspector, task) for name, task in tasks.items()}
        for name, texts in stored.items():
            assert inspector.show_task("default", tasks[name].id).message.last_err == "ValueError: declined"
            assert all(cards(text, name) or text == "started" for text in texts), name
        return shown, {name: cards("\n".join(texts), name) for name, texts in stored.items()}

    return compare


@pytest.mark.slow(in_gate=True)
def test_a_worker_masks_what_the_plain_script_masks(compare):
    shown, stored = compare(STORED | NOT_STORED | HARMLESS)
    assert {name for name, forms in shown.items() if forms != {"****"}} == HARMLESS.keys()
    assert all(shown.values())
    assert stored == {name: set() if name in NOT_STORED else forms for name, forms in shown.items()}


@pytest.mark.frameworks
def test_a_mask_on_flasks_default_handler_holds(compare):
    with_handler = FLASKS_HANDLER + "app.logger.addHandler(kept := task_log()); kept.addFilter(hide)"
    shown, stored = compare({"alone": FLASKS_HANDLER, "with the handler": with_handler})
    assert shown == {"alone": {"****"}, "with the handler": {"****"}}
    assert stored == {"alone": set(), "with the handler": {"****"}}


DJANGO_TASK = f"""
import logging

def pay(task):
    logging.getLogger("shop").info("card %s", "{CARD}")
    logging.getLogger("django.db").error("from Django")
    raise ValueError
"""


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        pytest.param("", [f"card {CARD}", "from Django"], id="startproject", marks=pytest.mark.slow),
        pytest.param(
            "DEBUG = False", [f"card {CARD}", "from Django"], id="production", marks=pytest.mark.slow
        ),
        pytest.param(
            "DEBUG = False\n" + recipe("runtime", "python", "LOGGING = {"),
            ["INFO card ****", "ERROR from Django"],
            id="the manual's LOGGING",
        ),
    ],
)
def test_a_django_project_shows_and_stores_its_lines(daemon, client, inspector, queue, settings, expected):
    one = daemon(handlers=DJANGO_TASK, django="mysite.settings", config={"handlers": {"pay": "handlers:pay"}})
    command = [sys.executable, "-m", "django", "startproject", "mysite", "."]
    subprocess.run(command, cwd=one.directory, check=True, timeout=LONG_S)
    (one.directory / "masks.py").write_text(recipe("runtime", "python", "# masks.py"))
    with (one.directory / "mysite" / "settings.py").open("a") as file:
        file.write(settings)
    task = client.enqueue("pay", {}, max_retry=0)
    one.start()
    wait_until(lambda: queue.size(State.ARCHIVED))
    assert stored_texts(inspector, task) == expected
    assert [one.log_text().count(text) for text in expected] == [1, 1]
    if not settings:
        meaning = json.loads(one.run_command("check", "--json").stdout)["meaning"]
        assert meaning["log lines"] == "stored with a failed attempt"
