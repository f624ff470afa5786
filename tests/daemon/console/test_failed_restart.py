"""A restart that cannot load the code is reported wherever a failed reload is."""

import json

import pytest

from tests.support.interfaces.browser import expect, log_in

pytestmark = [pytest.mark.browser, pytest.mark.slow]


def test_the_console_status_and_doctor_report_a_failed_restart_until_one_succeeds(daemon, tab):
    def reports():
        status = one.run_command("status", "-c", str(one.config_path)).stdout
        findings = json.loads(one.run_command("doctor", "--json", "-c", str(one.config_path)).stdout)
        return ["broken on purpose" in text for text in (status, json.dumps(findings))]

    source, http = "async def run(task): ...", {"listen": "127.0.0.1:0", "console": True}
    one = daemon(handlers=source, config={"handlers": {"run": "handlers:run"}}, workers=2, http=http).start()
    pids = one.wait_workers(2)
    one.write_handlers("raise RuntimeError('broken on purpose')")
    page = tab()
    base = log_in(page, one, "active")
    page.get_by_role("button", name="Restart").press("Enter")
    failure = page.get_by_text("The last reload or restart failed")
    expect(failure).to_contain_text("broken on purpose")
    assert reports() == [True, True]
    page.goto(base)
    expect(page.locator(".alerts").first).to_contain_text("broken on purpose")

    one.write_handlers(source)
    page.goto(f"{base}active")
    page.get_by_role("button", name="Restart").press("Enter")
    one.wait_workers(2, without=pids)
    expect(failure).to_have_count(0)
    assert reports() == [False, False]
