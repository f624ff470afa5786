"""The daemon's log hides what the application's formatters hide, and otherwise keeps its fields."""

import io
import json
import logging
import re
from logging.handlers import QueueHandler, QueueListener
from queue import SimpleQueue

import pytest

from chronosd import log
from chronosd.log import bridge

CARD = "4242 4242 4242 4242"


def hide(text):
    return re.sub(r"(\d{4} ){3}", "**** ", text)


class Masking(logging.Formatter):
    def format(self, record):
        return hide(super().format(record))


class Json(logging.Formatter):
    def format(self, record):
        fields = {"message": record.getMessage(), "order": getattr(record, "order", None)}
        if record.exc_info:
            fields["exc_info"] = self.formatException(record.exc_info)
        return hide(json.dumps(fields))


@pytest.fixture
def logged(tmp_path, monkeypatch):
    """Returns a function that logs through a handler of the application, and returns the daemon's line."""
    root, path = logging.getLogger(), tmp_path / "log"
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(logging, "basicConfig", logging.basicConfig)
    monkeypatch.setattr(logging.Logger, "hasHandlers", logging.Logger.hasHandlers)
    monkeypatch.setitem(vars(root), "addHandler", root.addHandler)

    def line_of(formatter, *args, filters=(), **options):
        own = logging.StreamHandler(io.StringIO())
        own.setFormatter(formatter)
        own.filters += filters
        root.addHandler(own)
        logging.getLogger("bank").error(*args, **options)
        return json.loads(path.read_text().splitlines()[-1])

    with path.open("w") as file:
        log.configure("info", "json", fd=file.fileno())
        bridge.allow_basic_config()
        yield line_of


def declined(text):
    try:
        raise ValueError(text)
    except ValueError as cause:
        error = RuntimeError("declined")
        error.__cause__ = cause
        return error


@pytest.mark.parametrize("formatter", [Masking(), Json()])
def test_a_message_is_masked(logged, formatter):
    assert logged(formatter, "card %s", CARD)["event"] == "card **** 4242"


@pytest.mark.parametrize("formatter", [Masking(), Json()])
def test_a_traceback_is_masked(logged, formatter):
    line = json.dumps(logged(formatter, "failed", exc_info=declined(CARD)))
    assert ("ValueError: **** 4242" in line, CARD in line) == (True, False)


def test_a_field_of_a_json_log_is_masked(logged):
    line = logged(Json(), "paid", extra={"order": {"card": CARD}})
    assert (line["event"], line["order"]) == ("paid", {"card": "**** 4242"})


@pytest.mark.parametrize("formatter", [Masking("[%(name)s] %(message)s"), Json()])
def test_a_line_without_a_secret_keeps_its_form(logged, formatter):
    line = logged(formatter, 'café "%s"', "x", exc_info=declined("no"), extra={"order": 7, "tenant": "acme"})
    assert (line["event"], line["order"], line["tenant"]) == ('café "x"', 7, "acme")
    assert line["exception"].endswith("RuntimeError: declined")


def test_a_mask_may_need_the_filters_of_its_handler(logged):
    def add_request(record):
        record.request = "r1"
        return True

    assert logged(Masking("%(request)s %(message)s"), CARD, filters=[add_request])["event"] == "r1 **** 4242"


@pytest.mark.usefixtures("logged")
def test_only_a_library_finds_the_daemon_s_handler():
    test = compile("logging.getLogger('bank').hasHandlers()", "/venv/site-packages/library.py", "eval")
    logging.getLogger().handlers = bridge.own_handlers()  # without pytest's
    assert (logging.getLogger("bank").hasHandlers(), eval(test)) == (False, True)


@pytest.mark.usefixtures("logged")
def test_a_set_up_that_clears_the_root_logger_removes_the_daemon_s_handler():
    root = logging.getLogger()
    root.handlers = bridge.own_handlers()
    if root.hasHandlers():
        root.handlers.clear()
    assert root.handlers == []


def test_the_formatter_behind_a_queue_masks_too(logged):
    behind, queued = logging.StreamHandler(io.StringIO()), QueueHandler(SimpleQueue())
    behind.setFormatter(Masking())
    queued.listener = QueueListener(queued.queue, behind)  # as dictConfig sets it
    logging.getLogger().addHandler(queued)
    assert logged(None, "card %s", CARD)["event"] == "card **** 4242"


def test_a_shortened_line_keeps_its_short_lists_and_dicts(logged):
    line = logged(None, "x" * 100_000, extra={"ids": [1, 2], "order": {"id": 7}, "rows": ["y" * 9000]})
    assert (line["shortened"], line["ids"], line["order"], type(line["rows"])) == (
        True,
        [1, 2],
        {"id": 7},
        str,
    )
