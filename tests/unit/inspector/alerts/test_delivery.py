"""The forms in which Apprise sends a message."""

import json
from pathlib import Path

import pytest

from chronosd.config.load import parse
from chronosd.inspector.alerts.delivery import deliver, fit
from chronosd.inspector.alerts.ledger import Alert, Entry
from chronosd.inspector.alerts.message import compose
from tests.support.servers.chat import Chat, MailServer, serving

MARKUP = "<!channel> @here *b* _i_ `c` [l](x://y) <b>&amp; :tada: ~s~ #general\nNew: forged"
FAILING = Entry(Alert("failing", "mail", MARKUP, count=12, exception="OSError"), 0, "New")


def config_with(*urls, more=""):
    text = f"queues: [mail]\nhandlers: [tasks]\nalerts: {{to: {json.dumps(urls)}}}\n{more}"
    return parse(text, source="chronos.yaml", base=Path("/"), env={})


def test_a_long_message_counts_its_further_problems():
    entries = [Entry(Alert("behind", f"q{number}"), 0, "Ended") for number in range(25)]
    message = compose(config_with("json://chat"), entries)
    assert (message.title, message.tone) == ("chronosd chronos: 25 problems ended", "success")
    assert fit(message, "link", 32768).splitlines() == [*message.lines[:20], "And 5 more problems.", "link"]


@pytest.mark.integration
@pytest.mark.parametrize(("limit", "end"), [(2000, "more problems.\nFor details: chronosd doctor"), (60, "")])
def test_a_message_fits_the_limit_of_its_service(monkeypatch, limit, end):
    import apprise

    monkeypatch.setattr(type(apprise.Apprise.instantiate("json://chat")), "body_maxlen", limit)
    entries = [Entry(Alert("new-dead-letters", "mail", f"shop.tasks.sync_{n}"), 0, "New") for n in range(19)]
    with serving(Chat()) as chat:
        config = config_with(chat.url)
        assert deliver(config, {0: compose(config, entries)}) == {}
    ((text,),) = [[post["message"] for post in chat.posts]]
    assert (limit / 2 < len(text) <= limit, text.endswith(end)) == (True, True)


@pytest.mark.integration
def test_slack_mail_and_json_get_the_same_plain_text(monkeypatch):
    import apprise  # not while all tests are collected

    slack_plugin = type(apprise.Apprise.instantiate("slack://T1/B2/c3"))
    with serving(Chat()) as slack, serving(Chat()) as hook, serving(MailServer()) as mail:
        monkeypatch.setattr(slack_plugin, "webhook_url", f"http://{slack.address}")
        http = 'http: {listen: "127.0.0.1:0", url: "https://ops.shop.test/tasks"}'
        config = config_with("slack://T1/B2/c3", hook.url, mail.url, more=http)
        message = compose(config, [FAILING])
        assert deliver(config, dict.fromkeys(range(3), message)) == {}
    text = f"{message.lines[0]}\nhttps://ops.shop.test/tasks"
    assert [(post["title"], post["message"], post["type"]) for post in hook.posts] == [
        (message.title, text, "failure")
    ]
    ((attachment,),) = (post["attachments"] for post in slack.posts)
    assert (attachment["title"], attachment["text"].replace("\\n", "\n")) == (message.title, text)
    assert "githubusercontent" not in str(slack.posts), "no icon is loaded from elsewhere"
    (sent,) = mail.mails
    plain = next(part for part in sent.walk() if part.get_content_type() == "text/plain")
    assert " ".join(plain.get_payload(decode=True).decode().split()) == " ".join(text.split())
    assert sent["To"] == "ops@shop.test"
