"""Handlers do not load if they would skip middleware, or compare encrypted arguments."""

import pytest

from chronosd.config.load import load
from chronosd.handlers.loading.check import check_imports
from tests.support.apps.application import own_application as own_application

SOURCE = """
import os
from typing import Annotated
from pydantic import BaseModel, PlainSerializer, SecretStr
from chronosd import Kind, Task, handler

Encrypted = Annotated[str, PlainSerializer(lambda text: os.urandom(8).hex())]
Secret = Annotated[SecretStr, PlainSerializer(lambda text: text.get_secret_value() + os.urandom(8).hex())]
Upper = Annotated[str, PlainSerializer(str.upper)]

class Account(BaseModel):
    iban: Encrypted

def tenant(task, call_next): return call_next(task)
def timer(task, call_next): return call_next(task)
async def async_timer(task, call_next): return await call_next(task)
async def passing(task, call_next): return await call_next(task)
"""
SYNC, ASYNC = "@handler\ndef f(): ...\n", "@handler\nasync def g(): ...\n"


@pytest.fixture
def problems(tmp_path, own_application):
    def of(source, middleware="", more=""):
        (tmp_path / "refused.py").write_text(SOURCE + source)
        layers = [f"refused:{name}" for name in middleware.split()]
        (tmp_path / "chronos.yaml").write_text(
            f"queues: [default]\nhandlers: [refused]\nmiddleware: {layers}\n{more}"
        )
        report = check_imports(load(tmp_path / "chronos.yaml"))
        assert report.is_permanent == bool(report.problems)
        return report.problems

    return of


@pytest.mark.parametrize(
    ("middleware", "skipped"),
    [
        ("tenant", "sync refused:tenant cannot run around the async refused:g"),
        ("timer async_timer tenant", "refused:tenant cannot run around the async refused:g"),
        ("passing", "async refused:passing cannot run around the sync refused:f"),
    ],
)
def test_a_handler_whose_form_has_fewer_middleware_is_refused(problems, middleware, skipped):
    (problem,) = problems(SYNC + ASYNC, middleware)
    assert skipped in problem
    assert "one that does the same work. Only if these handlers do not need that work" in problem


@pytest.mark.parametrize(
    ("source", "middleware"),
    [(SYNC, "tenant"), (ASYNC, "async_timer"), (SYNC + ASYNC, "timer async_timer tenant passing")],
)
def test_middleware_is_needed_only_in_the_forms_of_the_handlers(problems, source, middleware):
    assert problems(source, middleware) == []


@pytest.mark.parametrize(
    ("source", "said"),
    [
        ("@handler(unique='1h')\ndef f(iban: Encrypted): ...", "same task_id"),
        ("@handler(unique='1h')\ndef f(pin: Secret): ...", "serializer of pin"),
        ("@handler(debounce='1s')\ndef f(accounts: list[Account]): ...", "add a debounce_key"),
        ("@Kind('k', unique='1h').handler\ndef f(task: Task[Account]): ...", "serializer of Account.iban"),
    ],
)
def test_a_handler_that_would_compare_encrypted_arguments_is_refused(problems, source, said):
    (problem,) = problems(source)
    assert "no two calls would be equal" in problem
    assert said in problem


@pytest.mark.parametrize(
    "source",
    [
        "@handler(debounce='1s', debounce_key=lambda user: user)\ndef f(user: int, iban: Encrypted): ...",
        "@handler(unique='1h')\ndef f(code: Upper) -> Encrypted: ...",
        "@handler(unique='1h', every='1h')\ndef f(iban: Encrypted = 'DE1'): ...",
        "@handler(unique=False)\ndef f(iban: Encrypted): ...",
    ],
)
def test_other_handlers_with_serializers_load(problems, source):
    assert problems(source) == []


@pytest.mark.parametrize("options", ["", "debounce='1s', debounce_key=lambda user: user"])
def test_a_serializer_gets_no_sample_unless_the_arguments_are_compared(problems, tmp_path, options):
    uploaded = tmp_path / "uploaded"
    source = f"Blob = Annotated[str, PlainSerializer(lambda text: os.mkdir({str(uploaded)!r}))]\n"
    assert problems(f"{source}@handler({options})\ndef f(user: int, body: Blob): ...") == []
    assert not uploaded.exists()


@pytest.mark.parametrize("args", ["{account: {iban: a, note: x}}", "{account: {iban: a}, note: x}"])
def test_a_schedule_with_an_unknown_field_or_parameter_is_refused(problems, args):
    schedules = f"schedules: {{nightly: {{kind: k, every: 1h, args: {args}}}}}"
    (problem,) = problems("@handler('k')\ndef f(account: Account): ...", more=schedules)
    assert "schedules.nightly.args: " in problem
    assert "note" in problem
