"""Which records of ``logging`` the daemon's log shows, and which of them a failed attempt stores."""

import json
import logging
import re
import textwrap
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from chronosd import log
from chronosd.broker.tasks.task_log import read_log
from chronosd.task import running_task
from chronosd.worker.execution.attempt_log import add_line, stored_log
from tests.support.rigs.log_lines import lines

PRELUDE = """
import logging, logging.handlers, queue, time
from chronosd import TaskLogHandler

root, bank, formatted = logging.getLogger(), logging.getLogger("bank"), []

class Mask(logging.Formatter):
    def format(self, record):
        formatted.append(record.msg)
        return super().format(record).replace("4242", "****")

def mask_filter(record):
    record.msg = record.msg.replace("4242", "****")
    return True

def library(code):
    exec(compile(code, "/venv/site-packages/library.py", "exec"), globals())

class Sender(logging.Handler):
    def emit(self, record):
        print(self.format(record), file=own, flush=True)

def file(formatter=None, level=0):
    return sender(formatter, level, logging.StreamHandler(own))

def sender(formatter=None, level=0, handler=None):
    handler = handler or Sender()
    handler.setFormatter(formatter)
    handler.setLevel(level)
    return handler
"""


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a program as an attempt in a worker, and returns what it has logged."""
    root, bank = logging.getLogger(), logging.getLogger("bank")

    def run(*program):
        attempt = SimpleNamespace(attempt=1, log_lines=None, log_count=0)
        task = SimpleNamespace(id="t1", kind="pay", queue="q", attempt=1, trace="")
        task._store_line = partial(add_line, attempt)
        with (tmp_path / "log").open("w") as daemons, (tmp_path / "own").open("w") as own:
            names, pytests, root.handlers = {"own": own, "__name__": "shop"}, root.handlers, []
            log.configure("info", "json", fd=daemons.fileno())
            token = running_task.set(task)
            try:
                exec(compile("\n".join([PRELUDE, *map(textwrap.dedent, program)]), "shop.py", "exec"), names)
            finally:
                running_task.reset(token)
                root.handlers, bank.handlers = pytests, []
                bank.setLevel(logging.NOTSET)
                bank.propagate = True
                log.configure("info", "json")
                logging.captureWarnings(False)
        stored, shown = stored_log(attempt), lines(tmp_path / "log")
        return SimpleNamespace(
            lines=shown,
            shown=[line["event"] for line in shown],
            own=(tmp_path / "own").read_text().splitlines(),
            stored=[line.text for line in read_log(stored).lines] if stored else [],
            formatted=names["formatted"],
        )

    return run


@pytest.mark.parametrize(
    "set_up",
    [
        "if not root.handlers: root.addHandler(file(Mask()))",
        "if not bank.hasHandlers(): bank.addHandler(file(Mask()))",
        "logging.LoggerAdapter(root).hasHandlers() or root.addHandler(file(Mask()))",
        "logging.basicConfig(handlers=[file(Mask())])",
        "logging.basicConfig(stream=own); root.handlers[0].setFormatter(Mask())",
        "root.addHandler(file()); root.handlers[-1].addFilter(mask_filter)",
        "while root.hasHandlers(): root.handlers.pop()\nroot.addHandler(file(Mask()))",
        "root.handlers = [*root.handlers, file(Mask())]",
    ],
)
def test_a_handler_claims_the_records_that_it_masks(run, set_up):
    found = run(set_up, "bank.info('card 4242')")
    assert (found.shown, found.own, found.stored) == ([], ["card ****"], [])


@pytest.mark.parametrize(
    "set_up",
    [
        "for handler in root.handlers: handler.addFilter(mask_filter)",
        "for handler in root.handlers: handler.setFormatter(Mask())",
        "root.handlers[0].formatter.format = Mask().format",
        "root.addHandler(sender(level='CRITICAL'))\nfor one in root.handlers: one.setFormatter(Mask())",
        """
        for handler in root.handlers:
            if isinstance(handler, logging.StreamHandler):
                handler.addFilter(mask_filter)
        """,
    ],
)
def test_a_mask_on_the_handler_of_basic_config_covers_the_daemons_log(run, set_up):
    found = run("logging.basicConfig()", set_up, "bank.info('card 4242')")
    assert (found.shown, found.stored, found.lines[0]["task_id"]) == (["card ****"], ["card ****"], "t1")


def test_a_mask_may_wrap_the_formatter_that_it_finds(run):
    program = """
        class Wrapper:
            def __init__(self, inner):
                self.inner = inner
            def format(self, record):
                return self.inner.format(record).replace("4242", "****")

        logging.basicConfig()
        for handler in root.handlers:
            handler.setFormatter(Wrapper(handler.formatter))
        bank.info("card 4242")
    """
    assert run(program).shown == ["INFO:bank:card ****"]


def test_the_format_of_basic_config_applies_but_its_level_is_bounded(run):
    found = run("""
        logging.basicConfig(level="DEBUG", format="{asctime} {name}: {message}", datefmt="now", style="{")
        bank.debug("key")
        bank.info("paid")
    """)
    assert found.shown == found.stored == ["now bank: paid"]


@pytest.mark.parametrize(
    ("set_up", "shown"), [("", ["declined"]), ("bank.addHandler(logging.NullHandler())", [])]
)
def test_a_logger_that_does_not_propagate_is_as_silent_as_in_a_plain_script(run, set_up, shown):
    found = run(set_up, "bank.propagate = False; bank.info('card 4242'); bank.warning('declined')")
    assert found.shown == found.stored == shown


@pytest.mark.parametrize("logger", ["root", "bank"])
def test_a_pager_claims_only_the_records_that_it_takes(run, logger):
    found = run(f"{logger}.addHandler(sender(level='ERROR'))", "bank.info('paid'); bank.error('failed')")
    assert (found.shown, found.stored, found.own) == (["paid"], ["paid"], ["failed"])


def test_a_task_log_handler_beside_a_pager_leaves_the_lower_lines_stored(run):
    set_up = "root.handlers = [sender(Mask(), 'ERROR'), sender(Mask(), 'ERROR', TaskLogHandler())]"
    found = run(set_up, "bank.info('paying'); bank.error('card 4242')")
    assert (found.shown, found.stored) == (["paying"], ["paying", "card ****"])


def test_a_record_that_another_logger_has_created_is_claimed_where_it_is_handled(run):
    record = "logging.makeLogRecord(dict(name='remote', msg='card 4242', levelno=30))"
    found = run("bank.addHandler(file(Mask()))", f"bank.handle({record})")
    assert (found.shown, found.stored, found.own) == ([], [], ["card ****"])


def test_the_level_of_basic_config_hides_lines(run):
    found = run("""
        if root.hasHandlers():
            root.setLevel("WARNING")
        else:
            logging.basicConfig(level="WARNING")
        bank.info("card 4242")
        bank.warning("declined")
    """)
    assert found.shown == found.stored == ["declined"]


@pytest.mark.parametrize(
    "set_up",
    [
        "bank.addHandler(logging.NullHandler())",
        "root.addHandler(logging.NullHandler())",
        "root.handlers = []",
        "for handler in list(root.handlers): root.handlers.remove(handler)",
        "for handler in root.handlers[:]: root.addHandler(handler)\nassert not root.hasHandlers()",
        "root.addHandler(pager := sender(level='CRITICAL')); pager.addFilter(mask_filter)",
        "root.addHandler(gone := file()); root.removeHandler(gone)",
        "logging.debug('calls basicConfig')",
        "logging.basicConfig(level='DEBUG', filename=None, filemode='w')",
        "bank.addHandler(sender(level='CRITICAL'))",
        "if not root.handlers: logging.basicConfig()",
        "library('bank.hasHandlers()')",
    ],
)
def test_the_daemons_log_shows_unclaimed_records_with_their_fields(run, set_up):
    found = run(set_up, "bank.debug('key'); bank.info('paid', extra={'order': 7}); bank.error('failed')")
    assert [(line["event"], line["task_id"], line.get("order")) for line in found.lines] == [
        ("paid", "t1", 7),
        ("failed", "t1", None),
    ]
    assert [text.split()[0] for text in found.stored] == ["paid", "failed"]


FAILURE = """
    try:
        password = "hunter" + "2"
        raise ValueError("declined")
    except ValueError:
        bank.exception("failed", extra={"order": 7})
"""


def test_a_formatter_class_that_only_sets_utc_takes_nothing_from_a_line(run):
    set_up = """
        class Utc(logging.Formatter):
            converter = time.gmtime

        logging.basicConfig()
        root.addHandler(sender(Utc("%(asctime)s %(levelname)s")))
    """
    found = run(set_up, FAILURE)
    assert (found.lines[0]["order"], found.lines[0]["exception"][-8:]) == (7, "declined")


def test_the_formatter_of_a_pager_runs_once_and_only_for_its_records(run):
    found = run("root.addHandler(sender(Mask(), 'CRITICAL'))", FAILURE, "bank.critical('card 4242')")
    (line,) = found.lines
    assert (line["event"], line["order"], line["exception"][-8:]) == ("failed", 7, "declined")
    assert (found.formatted, found.own) == (["card 4242"], ["card ****"])


def test_the_renderer_of_a_pager_leaks_no_local_variable(run):
    set_up = """
        from structlog import processors, stdlib
        chain = [stdlib.ProcessorFormatter.remove_processors_meta, processors.dict_tracebacks]
        renderer = stdlib.ProcessorFormatter(processors=[*chain, processors.JSONRenderer()])
        root.addHandler(sender(renderer, "CRITICAL"))
    """
    found = run(set_up, FAILURE)
    assert found.shown == ["failed"]
    assert "hunter2" not in json.dumps([found.lines, found.stored])


@pytest.mark.parametrize(
    "set_up",
    [
        "root.addHandler(file())",
        "root.addHandler(file(Mask()))",
        "bank.addHandler(sender(Mask()))",
        "bank.addHandler(file(level='WARNING'))",
        "root.addHandler(logging.handlers.QueueHandler(queue.Queue()))",
    ],
)
def test_a_line_of_the_daemons_log_is_not_stored_if_it_reaches_another_handler(run, set_up):
    found = run("logging.basicConfig()", set_up, "bank.info('card 4242')")
    assert (found.shown, found.stored) == (["card 4242"], [])


@pytest.mark.parametrize(
    ("set_up", "shown"),
    [("", ["card 4242"]), ("logging.basicConfig()", ["card 4242"]), ("root.addHandler(file(Mask()))", [])],
)
def test_a_task_log_handler_alone_supplies_the_stored_line_and_claims_nothing(run, set_up, shown):
    found = run(set_up, "root.addHandler(sender(Mask(), 'INFO', TaskLogHandler())); bank.info('card 4242')")
    assert (found.shown, found.stored) == (shown, ["card ****"])


def test_the_formatter_of_an_applications_handler_finds_the_caller(run):
    found = run("""
        from structlog import processors, stdlib, wrap_logger
        callsite = processors.CallsiteParameterAdder([processors.CallsiteParameter.MODULE])
        root.addHandler(file(stdlib.ProcessorFormatter(processors=[callsite, lambda *all: all[2]["module"]])))
        wrap_logger(bank, [stdlib.ProcessorFormatter.wrap_for_formatter]).error("paid")
    """)
    assert found.own == ["shop"]


def test_a_listener_that_takes_over_the_root_loggers_handlers_writes_to_the_daemons_log(run):
    found = run("""
        logging.basicConfig()
        listener = logging.handlers.QueueListener(queue.Queue(), *root.handlers)
        root.handlers = [logging.handlers.QueueHandler(listener.queue)]
        with listener:
            bank.info("paid")
    """)
    assert found.shown == ["paid"]


def test_a_formatter_that_raises_fails_no_task(run, capsys):
    set_up = "logging.basicConfig(); root.addHandler(TaskLogHandler())"
    found = run(set_up, "for one in root.handlers: one.setFormatter(Mask('%(absent)s'))", "bank.info('4242')")
    assert (found.shown, found.stored, capsys.readouterr().err.count("Logging error")) == ([], [], 2)


def test_a_shortened_line_keeps_its_short_lists_and_dicts(run):
    extra = {"ids": [1, 2], "order": {"id": 7}, "rows": ["y" * 9000]}
    (line,) = run(f"bank.info('x' * 100_000, extra={extra})").lines
    assert (line["shortened"], line["ids"], line["order"]) == (True, [1, 2], {"id": 7})
    assert type(line["rows"]) is str


@pytest.mark.parametrize(("debug", "admins"), [(False, []), (True, ["a@example.com"])])
def test_djangos_handlers_claim_nothing_that_they_drop(run, monkeypatch, debug, admins):
    monkeypatch.setattr("django.utils.log.settings", SimpleNamespace(DEBUG=debug, ADMINS=admins))
    set_up = f"""
        from django.utils import log
        mail = log.AdminEmailHandler(reporter_class="django.views.debug.ExceptionReporter")
        bank.handlers = [sender(None, "ERROR", mail), console := file()]
        mail.addFilter(log.RequireDebugFalse())
        console.addFilter(log.{"RequireDebugFalse" if debug else "RequireDebugTrue"}())
    """
    found = run(set_up, "bank.info('started'); bank.error('failed')")
    assert found.shown == found.stored == ["started", "failed"]


def test_no_file_of_the_package_reads_a_frame():
    files = {path.name: path.read_text() for path in Path(log.__file__).parent.glob("*.py")}
    names = r"\b(_getframe|currentframe|f_back|f_locals|f_globals|f_code|walk_stack)\b"
    assert "claims.py" in files
    assert [name for name, source in files.items() if re.search(names, source)] == []
