"""A worker in the application's process keeps a failed attempt's log, and leaves the application's alone."""

from __future__ import annotations

import json

import pytest

from tests.support.waiting import LONG_S

PROGRAM = """
    import json, logging, sys, structlog
    from chronosd import Inspector, TaskFailed, Worker, handler, testing

    logging.getLogger("chronosd").setLevel("CRITICAL")
    callsite = structlog.processors.CallsiteParameterAdder([structlog.processors.CallsiteParameter.FUNC_NAME])

    def redact(logger, level, event):
        return {{**event, "card": "****"}}

    class FindsCaller(logging.Handler):  # as loguru's InterceptHandler
        def emit(self, record):
            frame = sys._getframe(1)
            while frame.f_code.co_filename == logging.__file__:
                frame = frame.f_back
            print(frame.f_code.co_name, record.getMessage(), file=sys.stderr)

    @handler("charge", max_retry=0)
    def charge():
        logging.getLogger("shop").info("info")
        logging.getLogger("shop").warning("warning")
        structlog.get_logger("shop").warning("event", card="4242")
        raise ValueError

    with Worker([charge], keep_logs=sys.argv[1] == "on", **KEYS) as worker:
        {setup}
        task = worker.client.enqueue("charge", {{}}, max_retry=0)
        try:
            worker.client.result(task, timeout={long_s})
        except TaskFailed:
            log = Inspector.sharing(worker.client).show_task("default", task.id).log
        print("--", file=sys.stderr)
        testing.run(charge)  # outside a worker, the hooks do nothing
    print(json.dumps(log and [line.text for line in log.lines]))
"""
PRINTED = (
    "structlog.configure([redact, callsite, structlog.processors.KeyValueRenderer()], logger_factory={})"
)
SETUPS = {
    "nothing": ("pass", ["warning", "event card='4242'"]),
    "basicConfig": ("logging.basicConfig(level='INFO')", ["info", "warning", "event card='4242'"]),
    "a handler that finds its caller": (
        "logging.root.addHandler(FindsCaller())",
        ["warning", "event card='4242'"],
    ),
    "a silenced logger": (
        "shop = logging.getLogger('shop'); shop.addHandler(logging.NullHandler()); shop.propagate = False",
        ["event card='4242'"],
    ),
    "a formatter that changes the types of a record's fields": (
        "own = logging.StreamHandler(); own.format = lambda r: vars(r).update(**odd) or r.msg;"
        " odd = dict(message=dict(order=7), created='now'); logging.root.addHandler(own)",
        ["warning", "event card='4242'"],
    ),
    "a value with __structlog__": (
        "Card = type('Card', (), dict(__structlog__=lambda _: '****'));"
        " structlog.configure([lambda _, __, event: dict(event, card=Card()),"
        " structlog.processors.JSONRenderer()],"
        " logger_factory=structlog.PrintLoggerFactory(sys.stderr))",
        ["warning", "event card='****'"],
    ),
    "structlog's processors": (
        PRINTED.format("structlog.PrintLoggerFactory(sys.stderr)"),
        ["warning", "event card='****' func_name='charge'"],
    ),
    "structlog through logging": (
        PRINTED.format("structlog.stdlib.LoggerFactory(), wrapper_class=structlog.stdlib.BoundLogger"),
        ["warning", "card='****' event='event' func_name='charge'"],
    ),
    "structlog's formatter": (
        "structlog.configure([redact, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],"
        " logger_factory=structlog.stdlib.LoggerFactory()); own = logging.StreamHandler();"
        " own.setFormatter(structlog.stdlib.ProcessorFormatter(structlog.processors.JSONRenderer()));"
        " logging.root.addHandler(own)",
        ["warning", "event card='****'"],
    ),
}


@pytest.mark.parametrize("name", SETUPS)
def test_lines_are_kept_and_the_application_s_output_is_unchanged(program, name):
    setup, expected = SETUPS[name]
    source = PROGRAM.format(setup=setup, long_s=LONG_S)
    outputs = {}
    for mode in ("on", "off"):
        process = program(source, mode)
        output, errors = process.communicate(timeout=LONG_S)
        assert process.returncode == 0, errors
        *printed, kept = output.splitlines()
        assert json.loads(kept) == (expected if mode == "on" else None)
        outputs[mode] = [line.partition("[")[2] for line in printed], errors  # without structlog's time
    assert outputs["on"] == outputs["off"]
    assert ("warning" in outputs["on"][1]) == ("warning" in expected)
