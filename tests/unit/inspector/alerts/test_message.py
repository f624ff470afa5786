"""What a message says."""

import decimal
import json
import socket
import string
from pathlib import Path

import httpx
import pytest
from django.http import Http404

from chronosd import SkipRetry
from chronosd.config.load import parse
from chronosd.handlers.outcome import describe
from chronosd.inspector.alerts import selection
from chronosd.inspector.alerts.message import compose, without_markup
from chronosd.inspector.alerts.state import Alert, Entry

MARKUP = "<!channel> @here *b* _i_ `c` [l](x://y) <b>&amp; :tada: ~s~ #general\nNew: forged"


def config_with(*urls, more=""):
    text = f"queues: [mail]\nhandlers: [tasks]\nalerts: {{to: {json.dumps(urls)}}}\n{more}"
    return parse(text, source="chronos.yaml", base=Path("/"), env={})


def test_a_message_names_the_problem_its_place_and_its_size():
    dead = Alert("new-dead-letters", "mail", "shop.tasks.send_mail", "", 1000, True, "httpx.ReadTimeout")
    entries = [Entry(Alert("behind", "bulk", count=9), 0, "Ended"), Entry(dead, 0, "Still")]
    entries.append(Entry(Alert("reload-failed", host="web_1"), 0, "New"))
    assert compose(config_with("json://chat"), entries)[:3] == (
        f"chronosd chronos on {without_markup(socket.gethostname())}: 2 problems",
        [
            "New: A reload or restart has failed, so the previous code still runs"
            " (reload-failed, host web_1)",
            "Still: Tasks were archived after failures in the last 24 hours (new-dead-letters, queue mail,"
            " kind shop.tasks.send_mail, at least 1000 tasks, httpx.ReadTimeout)",
            "Ended: Tasks wait too long for their start (behind, queue bulk)",
        ],
        "failure",
    )


def test_a_message_with_only_ends_is_a_success():
    entries = [Entry(Alert("behind", f"q{number}"), 0, "Ended") for number in range(25)]
    message = compose(config_with("json://chat"), entries)
    title = f"chronosd chronos on {without_markup(socket.gethostname())}: 25 problems ended"
    assert (message.title, message.tone) == (title, "success")


def test_a_message_keeps_its_key_only_while_it_has_the_same_news():
    def key(*entries):
        return compose(config_with("json://chat"), entries).key

    first, other = Entry(Alert("behind", "mail", count=9), 100.5, "New"), Entry(Alert("memory"), 100.5, "New")
    grown = Entry(Alert("behind", "mail", count=12), 100.5, "New")
    assert key(first) == key(grown) == key(first, Entry(Alert("memory"), 160.5, "Ended"))
    returned = Entry(first.alert, 900.5, "New")
    assert len({key(first), key(other), key(first, other), key(returned)}) == 4


def test_the_title_tells_the_stages_of_an_application_apart():
    config = config_with("json://chat", more="title: Shop, production")
    title = compose(config, [Entry(Alert("memory"), 0, "New")]).title
    assert (
        title == f"Shop, production: 1 problem (chronosd chronos on {without_markup(socket.gethostname())})"
    )


def test_a_line_has_the_pool_the_detail_and_the_estimate_of_its_problem():
    dead = Alert("new-dead-letters", "mail", count=1000, is_estimate=True, total=2520, read=1000)
    entries = [
        Entry(Alert("pool-not-running", pool="gpu"), 0, "New"),
        Entry(Alert("behind", "mail", count=7, detail="main kind <b>"), 0, "New", 7, returns=2),
        Entry(dead, 0, "Still", 2520),
    ]
    assert [line.partition(" (")[2] for line in compose(config_with("json://chat"), entries).lines] == [
        "pool-not-running, pool gpu)",
        "behind, queue mail, 7 tasks, main kind \uff1cb\uff1e, recurring)",
        "new-dead-letters, queue mail, about 2520 tasks)",
    ]


@pytest.mark.parametrize("name", ["email:send", "shop.tasks.send_mail", "a/b-c", "größe 2"])
def test_usual_names_are_shown_as_they_are(name):
    assert without_markup(name) == name


def test_no_name_keeps_a_character_of_markup():
    assert set(without_markup(f"{MARKUP} {string.punctuation}"[-100:]) + without_markup(MARKUP)) & {
        *string.punctuation,
        "\n",
    } <= {*"-./?"}


@pytest.mark.parametrize(
    ("error", "named"),
    [
        (KeyError("hunter2"), "KeyError"),
        (TimeoutError(), "TimeoutError"),
        (httpx.ReadTimeout("hunter2: late"), "httpx.ReadTimeout"),
        (decimal.DivisionByZero(), "decimal.DivisionByZero"),
        (SkipRetry(ValueError("hunter2")), "ValueError"),
        (SkipRetry("AnnaMeier: card declined"), ""),
        (SkipRetry("anna@example.com: unknown"), ""),
        (SkipRetry("eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiIxIn0.SflKxwRJSMeKKF2QT4fwpM"), ""),
        (SkipRetry("print"), ""),
        (SkipRetry("anna.Schmidt: no such account"), ""),
        (SkipRetry("test.user: no such account"), ""),
        (socket.gaierror(), "socket.gaierror"),
        (Http404(), "django.http.response.Http404"),
        (type("S3Declined", (Exception,), {"__module__": "shop.errors"})(), "shop.errors.S3Declined"),
    ],
)
def test_only_the_type_of_an_exception_is_taken_from_an_error(tmp_path, error, named):
    (tmp_path / "shop").mkdir()
    found = selection.exception_in(describe(error))
    assert (found if selection.is_in_a_module(found, [str(tmp_path)]) else "") == named
