"""Which records of ``logging`` the daemon's log shows, and which of them a failed attempt stores."""

import json
import logging
import textwrap
from types import SimpleNamespace

import pytest

from chronosd import log
from chronosd.broker.tasks.task_log import read_log
from chronosd.task import running_task
from chronosd.worker.execution.attempt_log import stored_log, watch_logging
from tests.support.rigs.log_lines import lines

PRELUDE = """
import logging, logging.handlers, queue, time

root, bank, formatted = logging.getLogger(), logging.getLogger("bank"), []

class Mask(logging.Formatter):
    def format(self, record):
        formatted.append(record.msg)
        return super().format(record).replace("4242", "****")

def mask_filter(record):
    record.msg = record.msg.replace("4242", "****")
    return True

def tag(record):
    return True

def library(code):
    exec(compile(code, "/venv/site-packages/library.py", "exec"), globals())

def mask_if_no_stream():
    if not any(isinstance(handler, logging.StreamHandler) for handler in root.handlers):
        root.addHandler(file(Mask()))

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
WITHHELD = "(not stored, because your Sender might mask this line)"


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a program as an attempt in a worker, and returns what it has logged."""
    root, bank = logging.getLogger(), logging.getLogger("bank")

    def run(*program):
        attempt = SimpleNamespace(attempt=1, log_lines=None, log_count=0)
        task = SimpleNamespace(id="t1", kind="pay", queue="q", attempt=1, trace="", _log_owner=attempt)
        with (tmp_path / "log").open("w") as daemons, (tmp_path / "own").open("w") as own:
            names, pytests, root.handlers = {"own": own, "__name__": "shop"}, root.handlers, []
            log.configure("info", "json", fd=daemons.fileno())
            watch_logging()
            token = running_task.set(task)
            try:
                exec(compile("\n".join([PRELUDE, *map(textwrap.dedent, program)]), "shop.py", "exec"), names)
            finally:
                running_task.reset(token)
                root.handlers, bank.handlers = pytests, []
                bank.setLevel(logging.NOTSET)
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
    assert (found.shown, found.own, found.stored) == ([], ["card ****"], ["card ****"])


@pytest.mark.parametrize(
    "set_up",
    [
        "for handler in root.handlers: handler.addFilter(mask_filter)",
        "for handler in root.handlers: handler.setFormatter(Mask())",
        "for handler in root.handlers[:]: handler.addFilter(mask_filter)",
        "for handler in root.handlers.copy(): handler.addFilter(mask_filter)",
        "for handler in reversed(root.handlers): handler.addFilter(mask_filter)",
        "for handler in bank.handlers + root.handlers: handler.addFilter(mask_filter)",
        "for handler in root.handlers + bank.handlers: handler.addFilter(mask_filter)",
        "root.handlers[0].addFilter(mask_filter)",
        "for handler in root.handlers: handler.addFilter(mask_filter)\nlogging.debug('calls basicConfig')",
        "for handler in root.handlers: handler.setFormatter(Mask())\nlogging.basicConfig()",
        "root.addHandler(sender(level='CRITICAL'))\nfor one in root.handlers: one.setFormatter(Mask())",
        "if not root.hasHandlers(): logging.basicConfig(level='INFO'); root.handlers[0].setFormatter(Mask())",
        """
        logging.basicConfig()
        for handler in root.handlers:
            if isinstance(handler, logging.StreamHandler):
                handler.addFilter(mask_filter)
        """,
    ],
)
def test_a_mask_on_the_root_loggers_handlers_covers_the_daemons_log(run, set_up):
    found = run(set_up, "bank.info('card 4242')")
    assert (found.shown, found.lines[0]["task_id"]) == (["card ****"], "t1")
    assert found.stored == [WITHHELD if "CRITICAL" in set_up else "card ****"]


@pytest.mark.parametrize("first", ["", "logging.basicConfig()"])
def test_a_mask_may_wrap_the_formatter_that_it_finds(run, first):
    program = """
        class Wrapper:
            def __init__(self, inner):
                self.inner = inner
            def format(self, record):
                return self.inner.format(record).replace("4242", "****")

        for handler in root.handlers:
            handler.setFormatter(Wrapper(handler.formatter))
        bank.info("card 4242")
    """
    assert run(first, program).shown == ["INFO:bank:card ****" if first else "card ****"]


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
        "logging.basicConfig(level='DEBUG', format='%(message)s', filename=None, filemode='w')",
        "logging.basicConfig(); root.addHandler(file())",
        "root.addHandler(sender(level='ERROR'))",
        "bank.addHandler(sender(level='ERROR'))",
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
    assert found.stored == ["failed order=7\nValueError: declined"]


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
    ("set_up", "stored"),
    [
        ("logging.basicConfig(); root.addHandler(file(Mask()))", "card ****"),
        ("logging.basicConfig(); bank.addHandler(file(Mask()))", "card ****"),
        ("logging.basicConfig(stream=own); bank.addHandler(file(Mask()))", "card ****"),
        ("logging.basicConfig(); bank.addHandler(sender(Mask()))", WITHHELD),
        ("logging.basicConfig(); root.addHandler(one := sender()); one.addFilter(mask_filter)", WITHHELD),
        ("root.addHandler(sender(Mask(), 'ERROR'))", WITHHELD),
        ("logging.basicConfig(stream=own); bank.addHandler(sender(Mask()))", WITHHELD),
        (
            "root.handlers[0].addFilter(mask_filter); logging.basicConfig(stream=own)",
            WITHHELD.replace("Sender", "DaemonLog"),
        ),
        (
            """
            logging.basicConfig()
            root.addHandler(queued := logging.handlers.QueueHandler(queue.Queue()))
            queued.listener = logging.handlers.QueueListener(queued.queue, file(Mask()))
            """,
            WITHHELD.replace("Sender", "QueueHandler"),
        ),
    ],
)
def test_a_line_that_has_bypassed_a_mask_is_not_stored(run, set_up, stored):
    assert run(set_up, "bank.info('card 4242')").stored == [stored]


@pytest.mark.parametrize(
    "set_up",
    [
        "if root.handlers: root.handlers[0].addFilter(mask_filter)",
        "if len(root.handlers) > 0: root.handlers[0].addFilter(mask_filter)\nelse: root.addHandler(file())",
        "logging.basicConfig(); bank.hasHandlers() or bank.addHandler(file(Mask()))",
        "logging.basicConfig(stream=own); root.hasHandlers() or root.addHandler(file(Mask()))",
        "logging.debug('calls basicConfig'); logging.basicConfig(handlers=[file(Mask())])",
        "logging.basicConfig(); any(isinstance(one, logging.StreamHandler) for one in root.handlers)",
        "logging.basicConfig(); root.handlers[0].addFilter(lambda record: True); bank.hasHandlers()",
        "root.handlers[0].addFilter(tag)\nif root.handlers: root.handlers[0].addFilter(mask_filter)",
        "if root.handlers: root.handlers[0].addFilter(mask_filter)\nroot.handlers[0].addFilter(tag)",
        "logging.basicConfig(); root.handlers[0].addFilter(tag); mask_if_no_stream()",
        "logging.basicConfig(); mask_if_no_stream(); root.handlers[0].addFilter(tag)",
        "logging.basicConfig(); mask_if_no_stream(); [h.addFilter(tag) for h in root.handlers]",
        "eval(compile('root.hasHandlers()', '/venv/site-packages/library.py', 'eval'))",
        "library('if bank.hasHandlers(): bank.addFilter(mask_filter)')",
        "api = bank.getChild('api'); library('if api.hasHandlers(): bank.addFilter(mask_filter)')",
        "root.handlers[0].addFilter(mask_filter); library('bank.hasHandlers() or bank.addHandler(file())')",
        "library('bank.hasHandlers() or bank.addHandler(file(Mask()))'); bank = bank.getChild('api')",
    ],
)
def test_a_line_is_logged_but_not_stored_if_a_test_may_have_skipped_its_mask(run, set_up):
    found = run(set_up, "bank.info('card 4242')")
    (stored,) = found.stored
    assert stored.startswith("(not stored, because the conditional logging set-up at ")
    assert len(found.shown + found.own) == 1


@pytest.mark.parametrize(
    "set_up",
    [
        "root.hasHandlers() or logging.basicConfig()",
        "logging.basicConfig(stream=own); root.handlers or logging.basicConfig(); logging.basicConfig()",
        "logging.basicConfig(); [root.removeHandler(one) for one in root.handlers]; root.addHandler(file())",
        "logging.basicConfig(stream=own, level='DEBUG')",
        "library('logging.getLogger(\"ban\").hasHandlers()')",
        "logging.basicConfig(); library('bank.hasHandlers() or bank.addHandler(file())')",
    ],
)
def test_other_set_ups_store_their_lines_from_the_configured_level_up(run, set_up):
    (stored,) = run(set_up, "bank.debug('key'); bank.info('paid')").stored
    assert stored.endswith("paid")


def test_a_listener_that_takes_over_the_root_loggers_handlers_writes_to_the_daemons_log(run):
    found = run("""
        listener = logging.handlers.QueueListener(queue.Queue(), *root.handlers)
        root.handlers = [logging.handlers.QueueHandler(listener.queue)]
        with listener:
            bank.info("paid")
    """)
    assert found.shown == ["paid"]


def test_a_formatter_that_raises_fails_no_task(run, capsys):
    found = run("for handler in root.handlers: handler.setFormatter(Mask('%(absent)s'))", "bank.info('4242')")
    assert (found.shown, "Logging error" in capsys.readouterr().err) == ([], True)


def test_a_shortened_line_keeps_its_short_lists_and_dicts(run):
    extra = {"ids": [1, 2], "order": {"id": 7}, "rows": ["y" * 9000]}
    (line,) = run(f"bank.info('x' * 100_000, extra={extra})").lines
    assert (line["shortened"], line["ids"], line["order"]) == (True, [1, 2], {"id": 7})
    assert type(line["rows"]) is str


@pytest.mark.frameworks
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
