"""The console, the commands and the metrics report the outcome of the latest reload or restart."""

import json

import pytest

from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.slow]


def test_the_console_status_and_doctor_report_a_failure_until_a_restart_succeeds(daemon, tab):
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
    wait_until(lambda: total(scrape(address(one)), "chronos_reload_failed") == 1)

    one.config_path.touch()
    assert one.run_command("reload").returncode != 0
    one.write_handlers(source)
    page.goto(f"{base}active")
    page.get_by_role("button", name="Restart").press("Enter")
    one.wait_workers(2, without=pids)
    expect(failure).to_have_count(0)
    assert reports() == [False, False]
    wait_until(lambda: total(scrape(address(one)), "chronos_reload_failed") == 0)
    assert "not-reloaded" in one.run_command("doctor", "--json").stdout  # a restart does not read the file
