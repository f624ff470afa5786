"""A shortened stack keeps the application's calls, with the errors of real libraries."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import textwrap

import pytest

from chronosd.handlers.frames import MAX_STACK
from chronosd.handlers.outcome import stack_of
from chronosd.tracebacks import fit_traceback
from tests.support.daemon import ROOT
from tests.support.waiting import LONG_S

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
