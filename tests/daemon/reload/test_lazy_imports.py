"""A lazy import stays lazy in a worker, but belongs to the release."""

import shutil

import pytest

from tests.support.apps.application import write_files
from tests.support.daemons.reloading import kill_children
from tests.support.daemons.running import Application
from tests.support.waiting import wait_until

pytestmark = pytest.mark.python315

SHOP = {
    "handlers.py": """
        import sys
        lazy import prices
        lazy import spaces.inner.rates
        lazy from shop.tax import RATE

        def run(task):
            return eval(task.args)
    """,
    "prices.py": "from shop.units import CENTS\nBILL = CENTS",
    "shop/__init__.py": "",
    "shop/units.py": "CENTS = 100",
    "shop/tax.py": "lazy from .table import VAT\nRATE = VAT",
    "shop/table.py": "VAT = 19",
    "spaces/inner/rates.py": "EURO = 2",
}
RUN = {"run": "handlers:run"}


@pytest.fixture
def start(daemon, client):
    def start(files, env=None, **keys):
        one = daemon(config={"handlers": RUN, **keys}, env=env)
        write_files(one.directory, files)
        return one.start(), Application(one, client)

    return start


@pytest.mark.parametrize("preload", [False, True])
def test_a_broken_release_is_refused_and_workers_import_the_previous_code(start, preload):
    one, app = start(SHOP, preload=preload)
    write_files(one.directory, {"prices.py": "BILL = 1.0\nreturn", "shop/units.py": "CENTS = 1"})
    for command in ("reload", "restart"):
        answer = one.ask(command, wait=True)
        assert not answer["ok"]
        assert "prices.py:2" in str(answer)
    shutil.rmtree(one.directory / "shop")
    shutil.rmtree(one.directory / "spaces")
    for _ in ("the first worker", "its replacement"):
        assert app.call("run", "sorted({'prices', 'shop', 'spaces'} & sys.modules.keys())") == []
        assert app.call("run", "[prices.BILL, RATE, spaces.inner.rates.EURO]") == [100, 19, 2]
        kill_children(one)


def test_a_replay_in_a_new_worker_catches_a_lazily_imported_error(start):
    files = {
        "handlers.py": """
            import pathlib, sys
            lazy import heavy
            lazy import gateway

            def charge():
                with open("charges", "a") as file:
                    file.write("charge\\n")
                raise gateway.Declined

            def run(task):
                try:
                    task.step("charge", charge)
                except gateway.Declined:
                    pathlib.Path("declined").touch()
                    task.wait_for("go", timeout="1h")
                    return "heavy" in sys.modules
        """,
        "gateway.py": "class Declined(Exception): pass",
        "heavy.py": "",
    }
    one, app = start(files)
    info = app.enqueue("run")
    wait_until((one.directory / "declined").exists)
    assert one.ask("reload", wait=True)["ok"]
    app.client.signal(info, "go")
    assert app.result(info) is False
    assert (one.directory / "charges").read_text() == "charge\n"


@pytest.mark.fresh_interpreters
def test_a_listed_package_is_loaded_with_its_exports_even_in_the_global_lazy_mode(start):
    source = "from chronosd import handler\n@handler('{0}')\ndef {0}(): return '{0}'"
    files = {
        "shop/__init__.py": "lazy from .mail import send\nlazy from . import texts\nlazy import heavy",
        "shop/mail.py": "import shop.bills\n" + source.format("send"),
        "shop/texts.py": source.format("text"),
        "shop/bills.py": source.format("bill"),
        "heavy.py": "open('imported', 'w').close()",
    }
    one, app = start(files, env={"PYTHON_LAZY_IMPORTS": "all"}, handlers=["shop"])
    assert [app.call(kind, {}) for kind in ("send", "text", "bill")] == ["send", "text", "bill"]
    assert not (one.directory / "imported").exists()


def check(daemon, files, **keys):
    one = daemon(config={"handlers": RUN, **keys})
    write_files(one.directory, files | {"handlers.py": files["handlers.py"] + "\ndef run(task): pass"})
    done = one.run_command("check")
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize(
    ("statement", "source", "problem"),
    [
        ("lazy import shop.mail", "def (", "SyntaxError"),
        ("lazy from shop.mail import send", "1 / 0", "lazy import of shop.mail.send raised ZeroDivision"),
        ("lazy from shop.mail import send", "", "cannot import name 'send'"),
        ("lazy from shop.gone import send", "", "No module named 'shop.gone'"),
        ("lazy import shop.mail as mail", "lazy from shop.gone import send", "No module named 'shop.gone'"),
    ],
)
def test_the_check_runs_the_lazy_imports(daemon, statement, source, problem):
    code, output = check(daemon, {"handlers.py": statement, "shop/mail.py": source})
    assert code == 78
    assert problem in output


def test_the_check_accepts_cycles_missing_libraries_threads_and_an_import_filter(daemon):
    files = {
        "handlers.py": (
            "import sys\nsys.set_lazy_imports_filter(lambda *_: True)\n"
            "lazy import second\nlazy import first\nlazy import threaded\n"
            "lazy import absent\nlazy from redis.absent import name"
        ),
        "first.py": "A = 1\nfrom second import B",
        "second.py": "from first import A\nB = 2",
        "threaded.py": "from threading import *\nThread(target=Event().wait, daemon=True).start()",
    }
    code, output = check(daemon, files, preload=True)
    assert code == 0, output
    assert "No module named 'absent'" in output
    assert "No module named 'redis.absent'" in output
    assert "preload" not in output
