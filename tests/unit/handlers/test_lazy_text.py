"""Django's lazy text is accepted wherever a string is, and arrives as one."""

import subprocess
import sys
from dataclasses import dataclass
from typing import Any

import pytest
from django.utils.functional import lazy
from django.utils.safestring import SafeString
from django.utils.text import format_lazy
from pydantic import BaseModel

from chronosd import InvalidTask, Kind, connect, handler, headers
from chronosd.handlers.kind import declarations
from chronosd.testing import RecordingClient, Succeeded, make_task, run
from chronosd.values.unset_fields import without_marks
from tests.support.waiting import LONG_S

# gettext_lazy is lazy(gettext, str), but needs settings, which would outlive the test
HELLO = lazy(lambda: "Hallo", str)()


class Mail(BaseModel):
    subject: str = HELLO
    context: dict[str, Any] = {}


@dataclass
class Notice:
    subject: str


@pytest.fixture
def client():
    before = list(declarations)
    with connect(RecordingClient(inline=True)) as recording:
        yield recording
    declarations[:] = before


@pytest.mark.parametrize(
    ("value", "plain"),
    [
        (HELLO, "Hallo"),
        (format_lazy("{}!", HELLO), "Hallo!"),
        (lazy(lambda: SafeString("<b>"), SafeString)(), "<b>"),
        ({"rows": [{HELLO: HELLO}]}, {"rows": [{"Hallo": "Hallo"}]}),
        (Notice(HELLO), {"subject": "Hallo"}),
        (Mail(context={"a": {HELLO: [HELLO]}}), {"subject": "Hallo", "context": {"a": {"Hallo": ["Hallo"]}}}),
    ],
)
def test_it_is_stored_as_the_plain_text_is(value, plain):
    client = RecordingClient()
    client.enqueue("lazy", value)
    client.enqueue("plain", plain)
    stored = client.enqueued[1].payload
    assert without_marks(client.enqueued[0].payload) == stored
    assert run(lambda task: value) == Succeeded(stored)
    assert make_task(None).step("step", lambda: value) == plain
    assert make_task(None, cursor=value).cursor == plain


def test_a_declared_type_receives_a_string(client, caplog):
    @handler("notify", retention="1h")
    def notify(subject: str, notice: Notice, labels: dict[str, str], untyped):
        return [type(text).__name__ for text in (subject, notice.subject, *labels, untyped)]

    assert notify.enqueue(HELLO, Notice(HELLO), {HELLO: HELLO}, HELLO).result() == ["str"] * 4
    RecordingClient().enqueue(Kind("k", Notice), {"subject": HELLO})
    assert caplog.messages == []


def test_unique_takes_it_for_the_plain_text():
    first, second = RecordingClient(), RecordingClient()
    first.enqueue("k", {"z": HELLO, HELLO: {"b": 1, "a": 2}}, unique="1m")
    second.enqueue("k", {"Hallo": {"a": 2, "b": 1}, "z": "Hallo"}, unique="1m")
    assert first.enqueued[0].unique_key == second.enqueued[0].unique_key


def test_a_lazy_default_is_left_to_the_worker(client):
    @handler("greet")
    def greet(text: str = HELLO):
        return text is HELLO

    greet.enqueue()
    assert (client.enqueued[0].payload, client.enqueued[0].outcome) == (b"{}", Succeeded(b"true"))


def test_a_key_may_be_lazy_text(client):
    @handler("greet", key=lambda text: text)
    def greet(text: str): ...

    greet.enqueue(HELLO)
    assert repr(client.enqueued[0].key) == "'Hallo'"


def test_a_header_may_be_lazy_text():
    client = RecordingClient()
    with headers.use({"block": HELLO}):
        client.enqueue("k", headers={HELLO: HELLO})
    assert repr(dict(client.enqueued[0].headers)) == "{'block': 'Hallo', 'Hallo': 'Hallo'}"


def test_other_lazy_values_are_not_turned_into_text():
    with pytest.raises(InvalidTask, match="ids: cannot be stored"):
        RecordingClient().enqueue("k", {"ids": lazy(lambda: [1], list)()})


def test_the_name_of_a_step_must_not_depend_on_the_language():
    with pytest.raises(InvalidTask, match="must not be a lazy translation"):
        make_task(None).step(HELLO, lambda: 1)


TRANSLATED = """
import sys
from chronosd.testing import RecordingClient
client = RecordingClient()
client.enqueue("k", {1}, headers={"a": "b"})
assert "django" not in sys.modules

import django
from django.conf import settings
from django.utils.translation import gettext_lazy, override
settings.configure()
django.setup()
monday = gettext_lazy("Monday")
with override("de"):
    client.enqueue("k", [monday])
print(client.enqueued[1].payload.decode())
"""


@pytest.mark.integration
def test_a_translation_has_the_language_of_the_call_and_django_is_not_imported_for_it():
    done = subprocess.run([sys.executable, "-c", TRANSLATED], capture_output=True, text=True, timeout=LONG_S)
    assert done.stdout == '["Montag"]\n', done.stderr
