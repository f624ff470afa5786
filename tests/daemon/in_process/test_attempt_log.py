"""A worker in the application's process keeps a failed attempt's log, and leaves the application's alone."""

import json
import re
from textwrap import dedent

import pytest

from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

PROGRAM = """
    import json, logging, sys, orjson, structlog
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

    class Redacts:
        def __init__(self, stream):
            self.write, self.flush = lambda text: stream.write(text.replace("4242", "****")), stream.flush

    @handler("charge", max_retry=0)
    def charge():
        logging.getLogger("shop").info("info")
        logging.getLogger("shop").warning("warning")
        structlog.get_logger("shop").warning("event", card="4242")
        raise ValueError

    with Worker([charge], keep_logs=sys.argv[1] == "on", **{keys}) as worker:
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
DEFAULT_EVENT = "[warning  ] event card=4242"
PRINTED = (
    "structlog.configure([redact, callsite, structlog.processors.KeyValueRenderer()], logger_factory={})"
)
SETUPS = {
    "nothing": ("pass", ["warning", DEFAULT_EVENT]),
    "basicConfig": (
        "logging.basicConfig(level='INFO')",
        ["INFO:shop:info", "WARNING:shop:warning", DEFAULT_EVENT],
    ),
    "a handler that finds its caller": ("logging.root.addHandler(FindsCaller())", [DEFAULT_EVENT]),
    "a silenced logger": (
        "shop = logging.getLogger('shop'); shop.addHandler(logging.NullHandler()); shop.propagate = False",
        [DEFAULT_EVENT],
    ),
    "two handlers": (
        "logging.root.handlers = [logging.StreamHandler(), logging.StreamHandler()]",
        ["warning", DEFAULT_EVENT],
    ),
    "streams that may redact": (
        "sys.stdout = Redacts(sys.stdout); logging.basicConfig(stream=Redacts(sys.stderr))",
        [],
    ),
    "a formatter that changes the types of a record's fields": (
        "own = logging.StreamHandler(); own.format = lambda r: vars(r).update(**odd) or r.msg;"
        " odd = dict(message=dict(order=7), created='now'); logging.root.addHandler(own)",
        ["warning", DEFAULT_EVENT],
    ),
    "a value with __structlog__": (
        "Card = type('Card', (), dict(__structlog__=lambda _: '****'));"
        " structlog.configure([lambda _, __, event: dict(event, card=Card()),"
        " structlog.processors.JSONRenderer()],"
        " logger_factory=structlog.PrintLoggerFactory(sys.stderr))",
        ["warning", '{"card": "****", "event": "event"}'],
    ),
    "structlog's processors": (
        PRINTED.format("structlog.PrintLoggerFactory(sys.stderr)"),
        ["warning", "card='****' event='event' func_name='charge'"],
    ),
    "structlog through logging": (
        PRINTED.format("structlog.stdlib.LoggerFactory(), wrapper_class=structlog.stdlib.BoundLogger"),
        ["warning", "card='****' event='event' func_name='charge'"],
    ),
    "structlog's bytes": (
        "structlog.configure([redact, structlog.processors.JSONRenderer(orjson.dumps)],"
        " logger_factory=structlog.BytesLoggerFactory(sys.stderr.buffer))",
        ["warning", '{"card":"****","event":"event"}'],
    ),
}


@pytest.mark.parametrize("name", SETUPS)
def test_lines_are_kept_and_the_application_s_output_is_unchanged(tmp_path, redis_url, namespace, name):
    setup, expected = SETUPS[name]
    keys = {"redis": redis_url, "namespace": namespace}
    (tmp_path / "program.py").write_text(dedent(PROGRAM.format(setup=setup, long_s=LONG_S, keys=keys)))
    env = {"PYTHONPATH": str(ROOT), "PYTHONWARNINGS": "error"}
    outputs = {}
    for mode in ("on", "off"):
        done = fork_server.run("program.py", mode, cwd=tmp_path, env=env, timeout_s=LONG_S)
        errors = done.stderr
        assert done.returncode == 0, errors
        *printed, kept = done.stdout.splitlines()
        texts = [re.sub(r"^\d\S+ \S+ |(?<=event) +(?= card)", "", text) for text in json.loads(kept) or ()]
        assert texts == (expected if mode == "on" else [])
        outputs[mode] = [line.partition("[")[2] for line in printed], errors  # without structlog's time
    assert outputs["on"] == outputs["off"]
    assert ("warning" in outputs["on"][1]) == (name != "a silenced logger")
