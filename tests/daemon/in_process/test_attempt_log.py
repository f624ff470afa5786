"""A worker in the application's process stores a `TaskLogHandler`'s lines, and changes no other output."""

import json
from textwrap import dedent

import pytest

from tests.support.daemons import fork_server
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

PROGRAM = """
    import json, logging, sys, structlog
    from chronosd import Inspector, TaskFailed, TaskLogHandler, Worker, handler, testing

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

    with Worker([charge], keep_logs=sys.argv[1] == "on", **{keys}) as worker:
        {setup}
        task = worker.client.enqueue("charge", {{}}, max_retry=0)
        try:
            worker.client.result(task, timeout={long_s})
        except TaskFailed:
            log = Inspector.sharing(worker.client).show_task("default", task.id).log
        print("--", file=sys.stderr)
        testing.run(charge)  # outside a worker, the handler does nothing
    print(json.dumps(log and [line.text for line in log.lines]))
"""
BOTH = "logging.basicConfig(level='INFO', handlers=[logging.StreamHandler(), TaskLogHandler()])"
SETUPS = {
    "nothing": ("pass", []),
    "basicConfig": ("logging.basicConfig(level='INFO')", []),
    "the handler": (BOTH, ["INFO:shop:info", "WARNING:shop:warning"]),
    "a handler that finds its caller": (
        "logging.root.handlers = [FindsCaller(), TaskLogHandler()]",
        ["warning"],
    ),
    "a formatter that changes the types of a record's fields": (
        "own = logging.StreamHandler(); own.format = lambda r: vars(r).update(**odd) or r.msg;"
        " odd = dict(message=dict(order=7), created='now'); logging.root.handlers = [own, TaskLogHandler()]",
        ["warning"],
    ),
    "structlog through logging": (
        "logging.root.handlers = [logging.StreamHandler(), TaskLogHandler()];"
        " structlog.configure([redact, callsite, structlog.processors.KeyValueRenderer()],"
        " logger_factory=structlog.stdlib.LoggerFactory(), wrapper_class=structlog.stdlib.BoundLogger)",
        ["warning", "card='****' event='event' func_name='charge'"],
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
        assert (json.loads(kept) or []) == (expected if mode == "on" else [])
        outputs[mode] = [line.partition("[")[2] for line in printed], errors  # without structlog's time
    assert outputs["on"] == outputs["off"]
    assert "warning" in outputs["on"][1]
