"""A shortened stack keeps the application's calls, with the errors of real libraries."""

import os
import re
import subprocess
import sys
import textwrap
import traceback
from urllib.request import urlopen

import jinja2
import pytest

from chronosd.handlers.frames import MAX_STACK
from chronosd.handlers.outcome import stack_of
from chronosd.log import terminal
from chronosd.tracebacks import (
    application_packages,
    fit_traceback,
    fold_libraries,
    is_application_file,
    library_of,
)
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S


@pytest.fixture(autouse=True)
def _without_handlers():
    """Forgets the packages, such as ``shop``, whose handlers earlier tests have loaded."""
    earlier = set(application_packages)
    application_packages.clear()
    yield
    application_packages.update(earlier)


ORMS = {
    "django": """
        import django
        from django.conf import settings
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
        settings.configure(DATABASES={"default": database})
        django.setup()
        from django.db import connection, models, transaction

        class Order(models.Model):
            class Meta:
                app_label = "shop"

        with connection.schema_editor() as editor:
            editor.create_model(Order)

        @transaction.atomic
        def save_order():
            Order.objects.create(id=1)  # the faulty line
    """,
    "sqlalchemy": """
        from sqlalchemy import create_engine
        from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

        class Base(DeclarativeBase): ...

        class Order(Base):
            __tablename__ = "orders"
            id: Mapped[int] = mapped_column(primary_key=True)

        engine = create_engine("sqlite://")
        Base.metadata.create_all(engine)

        def save_order():
            with Session(engine) as session:
                session.add(Order(id=1))
                session.commit()  # the faulty line
    """,
}
TASKS = """
    from billing import save_order

    def timing(task, call_next):
        return call_next(task)

    def prepare():
        save_order()

    def place_order(task):
        save_order()
        try:
            prepare()
        except Exception as error:
            error.add_note("order 7 of customer 9")
            raise
"""
PROGRAM = """
from chronosd import Task, log
from chronosd.handlers.handler import make_handler
from shop import place_order, timing

handler = make_handler("order", place_order, middleware=[timing] * 3)
task = Task("id", "order", "default", None)
try:
    handler.func(task)
except Exception as error:
    outcome = handler.outcome_of(task, error)
print(outcome.stack)
log.configure("info", "json")
log.get_logger("chronosd.worker").error("task archived", error="e" * 2000, stack=outcome.stack)
"""


@pytest.mark.integration
@pytest.mark.parametrize("folder", ["project", "project/.venv/lib/python3.11/site-packages"])
@pytest.mark.parametrize("orm", ORMS)
def test_the_stack_of_an_orm_s_error_has_the_application_s_lines_and_notes(orm, folder, tmp_path):
    """Also if the application is installed, as two packages of which only one has a handler."""
    for package, source in {"shop": TASKS, "billing": ORMS[orm]}.items():
        (tmp_path / folder / package).mkdir(parents=True)
        (tmp_path / folder / package / "__init__.py").write_text(textwrap.dedent(source))
    env = {**os.environ, "PYTHONPATH": f"{tmp_path / folder}:{ROOT}"}
    ended = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=env, capture_output=True, text=True, timeout=LONG_S, check=True
    )
    stack = ended.stdout.removesuffix("\n")
    functions = re.findall(r'/(?:shop|billing)/__init__.py", line \d+, in (\w+)', stack)
    assert functions[-4:] == ["timing", "place_order", "prepare", "save_order"], stack
    assert "# the faulty line" in stack
    assert "UNIQUE constraint failed" in stack
    assert stack.endswith("\norder 7 of customer 9")
    assert len(stack.encode()) <= MAX_STACK
    # a command does not know which installed packages are the application's
    folded = fold_libraries(stack)
    assert re.findall(r'/(?:shop|billing)/__init__.py", line \d+, in (\w+)', folded) == functions
    assert (folded != stack) == (folder == "project"), folded
    # a line for a pipe is shorter still
    assert '"shortened":true' in ended.stderr
    assert "# the faulty line" in ended.stderr, ended.stderr


def call(path: str, function: str) -> str:
    return f'  File "{path}", line 1, in {function}\n    source()'


def test_libraries_in_a_virtual_environment_inside_the_project_are_omitted_first():
    library = [call("/app/.venv/lib/python3.12/site-packages/orm/query.py", f"step{n}") for n in range(30)]
    own = [call("/app/tasks.py", "handler"), call("/app/orders.py", "helper")]
    whole = "\n".join(["Traceback:", *library[:5], *own, *library[5:], "Error: no", "", "a note"])
    short = fit_traceback(whole, 330)
    expected = ["Traceback:", "  [5 calls omitted]", *own, "  [24 calls omitted]", library[-1], "Error: no"]
    assert short == "\n".join([*expected, "", "a note"])
    assert fit_traceback(fit_traceback(whole, 1000), 330) == short, "omitted calls add up"


@pytest.mark.parametrize("notes", [["é" * 100_000] * 500, ["\x1b[2J", 7, "redis://u:secret@h"], 7, None])
def test_no_notes_make_a_stack_unsafe_or_displace_its_calls(notes):
    try:
        try:
            raise KeyError("inner")
        except KeyError as cause:
            cause.__notes__ = notes
            raise OSError("outer") from cause
    except OSError as error:
        error.__notes__ = notes
        stack = stack_of(error)
    assert 'raise KeyError("inner")' in stack
    assert 'raise OSError("outer")' in stack
    assert len(stack.encode()) <= MAX_STACK
    assert "\x1b" not in stack
    assert "secret" not in stack


def test_compiled_sources_and_packages_from_pip_s_target_are_not_the_application_s(tmp_path):
    """The application may be in the same folder as the packages."""
    (tmp_path / "PyYAML-6.0.dist-info").mkdir()
    (tmp_path / "PyYAML-6.0.dist-info/RECORD").write_text("yaml/__init__.py,,\n_yaml.py,,\n../bin/shop,,\n")
    (tmp_path / "gevent-26.9.dist-info").mkdir()
    own = [f"{tmp_path}/{name}" for name in ("tasks.py", "shop/yaml.py", "shop/\0/a.py")]
    own += ["templates/mail.html"]
    others = [f"{tmp_path}/{name}" for name in ("yaml/tokens/scan.py", "_yaml.py", "gevent/hub.py")]
    others += ["asyncpg/protocol/protocol.pyx", "src/lxml/parser.pxi", "src/gevent/greenlet.py"]
    assert list(filter(is_application_file, own + others)) == own


def test_the_application_keeps_its_second_package_and_a_script_with_a_relative_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("shop-1.dist-info", "scripts"):
        (tmp_path / name).mkdir()
    (tmp_path / "shop-1.dist-info/RECORD").write_text("shop/tasks.py,,\ncommon/prices.py,,\n")
    (tmp_path / "scripts/report.py").touch()
    paths = (f"{tmp_path}/common/prices.py", "scripts/report.py")
    assert [library_of(path, ["shop"]) for path in paths] == ["", ""]
    assert library_of(paths[0], ["other"]) == "common"
    (tmp_path / "common").mkdir()
    (tmp_path / "common/fast.pyx").touch()  # as asyncpg, which ships these sources
    assert library_of("common/fast.pyx", ["other"]) == "common"


# -- on a terminal ----------------------------------------------------------------------------------------


def failed_download() -> Exception:
    with pytest.raises(OSError, match="No such file") as caught:
        urlopen("file:///no/such/page.html")
    return caught.value


def test_the_log_on_a_terminal_folds_the_libraries_of_chained_errors():
    line = {"level": "warning", "event": "no", "stack": stack_of(failed_download())}
    text = terminal.render(line)
    assert re.search(r'urlopen\("file:.*\n    \[\d calls omitted: urllib\]\n  urllib.error.URLError', text)
    assert "FileNotFoundError" in text
    assert len(re.findall(r'File ".*/urllib/', text)) <= 1, "a single call is not folded"


def test_the_members_of_an_exception_group_are_folded_within_their_margin():
    with pytest.raises(ExceptionGroup) as caught:
        raise ExceptionGroup("downloads", [failed_download(), ExceptionGroup("more", [failed_download()])])
    whole = "".join(traceback.format_exception(caught.value))
    folded = fold_libraries(whole)
    assert re.findall(r"(?m)^( +)\|   \[\d calls omitted: urllib\]\n +\| urllib.error", folded) == [
        " " * 4,
        " " * 6,
    ]
    assert folded.count(__file__) == whole.count(__file__) == 3
    assert "_call_chain" not in folded


INSTALLED = "/app/.venv/lib/python3.12/site-packages"
CLIENT = [call("/opt/python/lib/python3.14/http/client.py", f"step{n}") for n in range(3)]
HEAD = "Traceback (most recent call last):"


@pytest.mark.parametrize(
    "lines",
    [
        [HEAD, *CLIENT],
        [HEAD, call(f"{INSTALLED}/shop/tasks.py", "order"), *CLIENT, call("uvloop/loop.pyx", "connect")],
        ["Thread handler-1 (most recent call last):", call("/app/tasks.py", "order"), *CLIENT],
    ],
    ids=["only libraries", "an installed application", "a running thread"],
)
def test_a_stack_stays_whole_if_its_libraries_may_be_what_matters(lines):
    text = "\n".join([*lines, "Error: no", "", "a note"])
    assert fold_libraries(text) == text


def test_the_last_call_stays_of_an_installed_package_that_may_be_the_application_s():
    handler, own = call(f"{INSTALLED}/shop/tasks.py", "order"), call("/app/plugin.py", "pay")
    billing = [call(f"{INSTALLED}/billing/cards.py", name) for name in ("charge", "check", "send")]
    below = ["  [4 calls omitted]", call(f"{INSTALLED}/urllib3/pool.py", "open"), *CLIENT]
    text = "\n".join([HEAD, *CLIENT[:1], handler, own, *billing, *below, "Error: no"])
    folded = ["  [2 calls omitted: billing]", billing[-1], "  [8 calls omitted: urllib3, http]"]
    assert fold_libraries(text) == "\n".join([HEAD, CLIENT[0], handler, own, *folded, "Error: no"])
    alone = "\n".join([HEAD, *CLIENT, handler, own, "Error: no"])
    assert handler in fold_libraries(alone)


def test_the_call_that_has_raised_stays_if_it_is_in_an_installed_package():
    own, receiver = call("/app/tasks.py", "order"), call(f"{INSTALLED}/billing/signals.py", "on_save")
    django = [call(f"{INSTALLED}/django/db/models/base.py", name) for name in ("save", "save_base", "send")]
    text = "\n".join([HEAD, own, *django, *CLIENT, receiver, "KeyError: 'vat'"])
    folded = ["  [2 calls omitted: django]", django[-1], "  [3 calls omitted: http]", receiver]
    assert fold_libraries(text) == "\n".join([HEAD, own, *folded, "KeyError: 'vat'"])


def test_the_line_of_a_template_stays():
    with pytest.raises(jinja2.UndefinedError) as caught:
        jinja2.Template("Dear\n{{ customer.name }}").render()
    assert 'File "<template>", line 2' in fold_libraries(stack_of(caught.value))
