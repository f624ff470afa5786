"""The forms in which Apprise sends a message, and the process that sends it."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from chronosd.config.load import parse
from chronosd.inspector.alerts import apprise_process
from chronosd.inspector.alerts.delivery import deliver, notification_for
from chronosd.inspector.alerts.message import Message, compose, compose_test
from chronosd.inspector.alerts.state import Alert, Entry
from tests.support.servers.chat import TOKEN, Chat, MailServer, TlsChat, serving
from tests.support.servers.ports import free_ports
from tests.support.servers.tls import CERTIFICATE
from tests.support.waiting import LONG_S

FOOTER = "For details: chronosd doctor"
LINE = "New: Tasks keep failing (failing, queue mail, kind shop.tasks.send_mail, 12 tasks, OSError)"
FAILING = Message("chronosd shop: 1 problem", [LINE], "failure", "a" * 32)
ENDED = Message("chronosd shop: 1 problem ended", [LINE.replace("New", "Ended")], "success", "b" * 32)

UUID = "11111111-2222-4333-8444-555555555555"
INCIDENT_KEYS = {
    f"amonit://{'a' * 32}@shop": "alias",
    f"betterstack://{'a' * 24}/ops@shop.test": "summary",
    f"firehydrant://{UUID}": "idempotency_key",
    f"goalert://goalert.test/{UUID}": "dedup",
    f"ilert://il1api{'a' * 40}": "alertKey",
    f"incidentio://{'0' * 26}/{'a' * 64}": "deduplication_key",
    "jira://apikey": "alias",
    "opsgenie://apikey": "alias",
    "opsimate://apikey@opsimate.test": "id",
    "pagerduty://routing@apikey": "dedup_key",
    "pagerduty://routing@apikey?action=map&dedup=shop": "dedup_key",
    "pagertree://int_abcdefghijk": "id",
    "signl4://secret": "X-S4-ExternalID",
    f"spike://{'a' * 32}": "message",
    "splunk://routing@apikey": "entity_id",
    f"squadcast://{'a' * 40}": "event_id",
    f"teampager://{'0' * 26}/tpwh_{'a' * 43}": "dedupKey",
    f"xmatters://apikey@xmatters.test/{UUID}": "summary",
}
"""A URL of each service that opens incidents, and the field of its request that tells incidents apart."""

TRACER = """
import os, sys

def trace(event, arguments):
    if event in ("http.client.send", "subprocess.Popen"):
        with open(os.environ["TRACE_FILE"], "a") as file:
            print(event, arguments, file=file)

sys.addaudithook(trace)
"""

TRUSTING = f"import os; os.environ['REQUESTS_CA_BUNDLE'] = {str(CERTIFICATE)!r}"
UNSETTING = "; import os; del os.environ['REQUESTS_CA_BUNDLE']"
CERTIFICATE_HOOKS = {
    "truststore": {
        "sitecustomize.py": "import truststore; truststore.inject_into_ssl()" + UNSETTING,
        "truststore/__init__.py": "from truststore._api import inject_into_ssl",
        "truststore/_api.py": "def inject_into_ssl():\n"
        f"    import ssl; ssl.SSLContext.__module__ = __name__; {TRUSTING}",
    },
    "pip-system-certs 4": {
        "sitecustomize.py": "import pip_system_certs.wrapt_requests" + UNSETTING,
        "pip_system_certs/wrapt_requests.py": TRUSTING,
    },
}
"""Stand-ins. No subprocess inherits their variable, so it trusts the chat only if it repeats the hook."""


def config_with(*urls, more=""):
    text = f"queues: [mail]\nhandlers: [tasks]\nalerts: {{to: {json.dumps(urls)}}}\n{more}"
    return parse(text, source="chronos.yaml", base=Path("/"), env={})


def send_here(url, message, more=""):
    """Sends from this process, in which ``any_service`` has redirected all requests."""
    assert apprise_process.send(notification_for(config_with(url, more=more), 0, message)) is None


@pytest.fixture
def any_service(monkeypatch):
    """A chat that gets every HTTP request of this process, whatever its address."""
    from requests.adapters import HTTPAdapter  # not while all tests are collected

    send = HTTPAdapter.send

    def send_to_chat(adapter, request, **options):
        request.url = f"http://{chat.address}/"
        return send(adapter, request, **options | {"proxies": {}})

    with serving(Chat()) as chat:
        monkeypatch.setattr(HTTPAdapter, "send", send_to_chat)
        yield chat


def test_a_long_message_counts_its_further_problems():
    message = FAILING._replace(lines=[f"line {number}" for number in range(25)])
    longest, *_, shortest = notification_for(config_with("json://chat"), 0, message)["texts"]
    assert longest.splitlines() == [*message.lines[:20], "And 5 more problems.", FOOTER]
    assert shortest.splitlines() == ["line 0", "And 24 more problems.", FOOTER]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("line", "limit", "end"),
    [(LINE * 2, 2000, FOOTER), ("New: " + "\u90f5\u4ef6" * 30, 2000, FOOTER), (LINE, 60, "")],
    ids=["ascii", "three bytes each", "not even one line"],
)
def test_a_message_fits_the_limit_of_its_service_in_bytes(any_service, monkeypatch, line, limit, end):
    import apprise

    monkeypatch.setattr(type(apprise.Apprise.instantiate("json://chat")), "body_maxlen", limit)
    send_here(any_service.url, FAILING._replace(lines=[line] * 19))
    (post,) = any_service.posts
    assert limit / 2 < len(post["message"].encode()) <= limit
    assert post["message"].endswith(end)


@pytest.mark.integration
def test_the_escapes_of_teams_leave_room_for_the_footer(any_service):
    url = "workflows://teams.test/abcdef/signature"
    send_here(url, FAILING._replace(lines=["New: (a_b.c_d) (e_f.g_h)" * 2] * 20))
    (post,) = any_service.posts
    assert FOOTER in json.dumps(post)


@pytest.mark.integration
@pytest.mark.parametrize("url", INCIDENT_KEYS)
def test_each_problem_and_test_opens_one_incident_and_an_end_sends_nothing(any_service, url):
    any_service.answer = b'{"requestId": "1"}'
    config = config_with(url)
    first, second = (compose(config, [Entry(Alert("behind", queue), 0, "New")]) for queue in ("a", "b"))
    for message in (first, first, second, ENDED, compose_test(config), compose_test(config)):
        send_here(url, message)
    key, repeated, *others = (post[INCIDENT_KEYS[url]] for post in any_service.posts)
    assert key == repeated
    assert len(others) == len({*others} - {key}) == 3


@pytest.mark.integration
@pytest.mark.parametrize("url", ["json://chat.test", f"betterstack://{'a' * 24}@logs.test"])
def test_a_service_without_incidents_gets_the_end_of_a_problem(any_service, url):
    send_here(url, ENDED)
    assert [post["title"] for post in any_service.posts] == [ENDED.title]


@pytest.mark.integration
def test_twelve_problems_fit_the_summary_of_pagerduty(any_service):
    send_here("pagerduty://routing@apikey", FAILING._replace(lines=[LINE] * 12))
    (post,) = any_service.posts
    assert len(post["payload"]["summary"]) <= 1024
    assert post["payload"]["summary"].endswith(f"more problems.\n{FOOTER}")


@pytest.mark.integration
def test_slack_mail_and_json_get_the_same_plain_text(any_service):
    http = 'http: {listen: "127.0.0.1:0", url: "https://ops.shop.test/tasks"}'
    with serving(MailServer()) as mail:
        for url in ("slack://T1/B2/c3", any_service.url, mail.url):
            send_here(url, FAILING, more=http)
    slack, hook = any_service.posts
    text = f"{LINE}\nhttps://ops.shop.test/tasks"
    assert (hook["title"], hook["message"], hook["type"]) == (FAILING.title, text, "failure")
    (attachment,) = slack["attachments"]
    assert (attachment["title"], attachment["text"].replace("\\n", "\n")) == (FAILING.title, text)
    assert "githubusercontent" not in str(slack), "no icon is loaded from elsewhere"
    (sent,) = mail.mails
    plain = next(part for part in sent.walk() if part.get_content_type() == "text/plain")
    assert " ".join(plain.get_payload(decode=True).decode().split()) == " ".join(text.split())
    assert sent["To"] == "ops@shop.test"


@pytest.mark.integration
def test_each_url_that_has_not_accepted_gets_its_own_reason():
    (closed,) = free_ports(1)
    with (
        serving(Chat()) as chat,
        serving(Chat()) as refusing,
        serving(Chat()) as hanging,
        serving(TlsChat()) as untrusted,
        serving(MailServer()) as mail,
    ):
        refusing.mode, hanging.mode, mail.unknown = "refuse", "hang", {"ops@shop.test"}
        reasons = {
            f"{chat.url},{refusing.url}": "HTTP status 503",
            f"json://{hanging.address}/?rto=0.1": "timeout",
            untrusted.url: "invalid certificate",
            f"json://127.0.0.1:{closed}/": "connection refused",
            mail.url: "recipient refused",
            f"slak://{TOKEN}": "invalid URL",
        }
        refusals = deliver(config_with(*reasons), dict.fromkeys(range(7), FAILING))
    assert refusals == dict(enumerate(reasons.values(), start=1))
    assert chat.messages == [[LINE]]


@pytest.mark.integration
def test_the_variables_for_a_proxy_and_for_certificates_apply(monkeypatch):
    (closed,) = free_ports(1)
    with serving(Chat()) as proxy, serving(TlsChat()) as chat:
        monkeypatch.setenv("http_proxy", f"http://{proxy.address}")
        monkeypatch.setenv("no_proxy", "localhost")
        monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(CERTIFICATE))
        assert deliver(config_with(f"json://127.0.0.1:{closed}/", chat.url), {0: FAILING, 1: FAILING}) == {}
    assert proxy.messages == chat.messages == [[LINE]]


@pytest.mark.integration
def test_the_apprise_process_exits_at_its_time_limit_even_if_no_process_kills_it():
    with serving(Chat()) as chat:
        chat.mode = "hang"
        parcel = notification_for(config_with(chat.url), 0, FAILING)
        script = f"from {apprise_process.__name__} import main; main([{parcel}], 0.1)"
        assert subprocess.check_output([sys.executable, "-c", script], timeout=LONG_S) == b'["timeout"]'


def send_test_with(files, chat, directory, **env):
    """Runs ``doctor --alert`` with further modules, which include a ``sitecustomize``."""
    for name, text in {**files, "chronos.yaml": config_with(chat.url).text}.items():
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).write_text(text)
    subprocess.run(
        [sys.executable, "-m", "chronosd", "doctor", "--alert", "-c", directory / "chronos.yaml"],
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(directory), *sys.path]), **env},
        check=True,
        timeout=LONG_S,
    )


@pytest.mark.integration
@pytest.mark.parametrize("hook", CERTIFICATE_HOOKS)
def test_a_start_up_hook_for_the_certificates_of_the_system_applies(tmp_path, hook):
    with serving(TlsChat()) as chat:
        send_test_with(CERTIFICATE_HOOKS[hook], chat, tmp_path)
    assert len(chat.posts) == 1


@pytest.mark.integration
def test_a_tracer_that_starts_with_every_interpreter_sees_no_url(tmp_path):
    trace = tmp_path / "trace"
    trace.touch()
    with serving(Chat()) as chat:
        send_test_with({"sitecustomize.py": TRACER}, chat, tmp_path, TRACE_FILE=str(trace))
    assert len(chat.posts) == 1
    assert TOKEN not in trace.read_text()
    assert "subprocess.Popen" in trace.read_text(), "the tracer has run"
