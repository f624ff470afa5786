"""What the commands and the log say of the URLs in ``alerts.to``."""

import json

from tests.support.apps.troubles import HANDLERS
from tests.support.servers.chat import TOKEN, Chat, serving

OFF = "alerts are off, because the variable in alerts.to is empty"


def keys(variable):
    return {"handlers": ["handlers"], "alerts": {"to": f"${{{variable}}}"}}


def words(result):
    return " ".join(f"{result.stdout} {result.stderr}".split())


def test_an_empty_variable_turns_alerts_off_until_a_reload_names_another(daemon, chat):
    laptop = daemon(handlers=HANDLERS, config=keys("EMPTY"), env={"EMPTY": "", "URL": chat.url}).start()
    results = [laptop.run_command(*command.split()) for command in ("check", "status", "doctor --alert")]
    assert [(result.returncode, OFF in words(result)) for result in results] == [
        (0, True),
        (0, True),
        (78, True),
    ]
    assert laptop.log_text().count(OFF) == 1
    for variable, is_off in (("URL", False), ("EMPTY", True)):
        laptop.write_config(keys(variable))
        assert laptop.run_command("reload", "--wait").returncode == 0
        assert (OFF in laptop.ask("status")["status"]) == is_off
    assert laptop.log_text().count(OFF) == 2


def test_two_urls_in_one_variable_are_counted_and_tested_separately(daemon, chat):
    with serving(Chat()) as revoked:
        revoked.mode = "refuse"
        host = daemon(handlers=HANDLERS, config=keys("URLS"), env={"URLS": f"{chat.url},{revoked.url}"})
        assert "reports them to 2 URLs" in words(host.run_command("check"))
        shown = host.run_command("doctor", "--alert")
        report = json.loads(host.run_command("doctor", "--alert", "--json").stdout)
    assert shown.stdout.startswith("alerts.to[0]: sent\nalerts.to[1]: not accepted (HTTP status 503); ")
    assert (shown.returncode, TOKEN in words(shown)) == (1, False)
    assert report == {
        "ok": False,
        "accepted": {"alerts.to[0]": True, "alerts.to[1]": False},
        "reasons": {"alerts.to[1]": "HTTP status 503"},
    }
