"""Common ways to set up ``logging`` give the same files and output in a worker as in a plain script."""

import json
import subprocess
import sys
import textwrap

import pytest

from tests.support.waiting import LONG_S

pytestmark = pytest.mark.integration

IDIOMS = {
    "basicConfig with a file": """
        logging.basicConfig(filename="a.log", level=logging.DEBUG, format="{levelname}:{message}", style="{")
    """,
    "basicConfig with a stream, twice": """
        logging.basicConfig(stream=sys.stdout, level="INFO", format="%(name)s %(message)s")
        logging.basicConfig(filename="ignored.log")
    """,
    "a file, and a console for warnings": """
        logging.basicConfig(filename="a.log", level="DEBUG")
        console = logging.StreamHandler()
        console.setLevel("WARNING")
        root.addHandler(console)
    """,
    "set-up unless there are handlers": """
        for _ in range(2):
            if not root.handlers:
                root.addHandler(logging.StreamHandler(sys.stdout))
                root.setLevel("INFO")
    """,
    "a console unless there is one": """
        if not any(isinstance(handler, logging.StreamHandler) for handler in root.handlers):
            root.addHandler(logging.StreamHandler())
        root.setLevel("WARNING")
    """,
    "AWS Lambda's test": """
        if root.hasHandlers():
            root.setLevel("INFO")
        else:
            logging.basicConfig(level="ERROR", stream=sys.stderr)
    """,
    "a reset": """
        logging.basicConfig()
        for handler in root.handlers[:]:
            root.removeHandler(handler)
            handler.close()
        logging.basicConfig(handlers=[logging.FileHandler("a.log")], level="INFO")
        print([type(handler).__name__ for handler in root.handlers])
    """,
    "dictConfig with a queue": """
        logging.config.dictConfig({
            "version": 1,
            "disable_existing_loggers": False,
            "handlers": {
                "file": {"class": "logging.handlers.WatchedFileHandler", "filename": "a.log"},
                "queue": {"class": "logging.handlers.QueueHandler", "handlers": ["file"]},
            },
            "root": {"level": "INFO", "handlers": ["queue"]},
        })
        logging.getHandlerByName("queue").listener.start()
        atexit.register(logging.getHandlerByName("queue").listener.stop)
    """,
    "fileConfig, as Alembic's": """
        logging.config.fileConfig(io.StringIO(
            "[loggers]\\nkeys=root\\n[handlers]\\nkeys=console\\n[formatters]\\nkeys=\\n"
            "[logger_root]\\nlevel=WARNING\\nhandlers=console\\n"
            "[handler_console]\\nclass=StreamHandler\\nargs=(sys.stderr,)\\n"
        ))
    """,
    "a package's own console": """
        shop = logging.getLogger("shop")
        shop.setLevel("DEBUG")
        if not shop.hasHandlers():
            shop.addHandler(logging.StreamHandler())
    """,
    "a buffer that an error flushes": """
        root.addHandler(logging.handlers.MemoryHandler(9, target=logging.FileHandler("a.log")))
        root.setLevel("DEBUG")
    """,
    "a filter that adds context": """
        logging.basicConfig(format="%(user)s %(message)s", level="INFO", force=True)
        for handler in root.handlers:
            handler.addFilter(lambda record: vars(record).setdefault("user", "ada"))
    """,
}
PROGRAM = """
import atexit, io, logging, logging.config, logging.handlers, sys
root = logging.getLogger()
{}
for level in (10, 20, 30, 40):
    logging.getLogger("shop.mail").log(level, "line %d", level)
"""
AS_IN_A_WORKER = """
from chronosd import log
log.configure("info", "json")
"""
# One interpreter forks for each idiom, because the imports cost more than all the rest.
FORKING = """
import atexit, json, logging.config, os, sys
for directory, program in json.load(sys.stdin).items():
    if not os.fork():
        os.makedirs(directory)
        os.chdir(directory)
        for fd in (1, 2):
            os.dup2(os.open(str(fd), os.O_WRONLY | os.O_CREAT | os.O_APPEND), fd)
        exec(program)
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(0)
    assert os.wait()[1] == 0, directory
"""


def outputs(directory, start):
    programs = {name: PROGRAM.format(textwrap.dedent(idiom)) for name, idiom in IDIOMS.items()}
    directory.mkdir()
    command = [sys.executable, "-c", start + FORKING]
    subprocess.run(command, input=json.dumps(programs), text=True, cwd=directory, check=True, timeout=LONG_S)
    return {name: {path.name: path.read_text() for path in (directory / name).iterdir()} for name in IDIOMS}


def test_an_idiom_gives_what_it_gives_in_a_plain_script(tmp_path):
    plain = outputs(tmp_path / "plain", "")
    assert all("line 40" in "".join(files.values()) for files in plain.values())
    assert outputs(tmp_path / "worker", AS_IN_A_WORKER) == plain
