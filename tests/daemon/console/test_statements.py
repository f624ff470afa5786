"""In a real browser, pages say what has become of attempts, schedules, waits and workflows."""

import json
import re

import pytest

from chronosd import Chain, State
from tests.support.apps.celery_deployment import OnChronosd
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.slow]

PROGRAM = """
from datetime import UTC, datetime

from chronosd import Signal, current_task, handler

@app.task
def charge():
    raise ValueError("declined")

@app.task
def stale():
    raise ValueError("declined")

@app.task(bind=True)
def delegate(self, *queues):
    replacement = delegate.si(*queues[1:]) if queues[1:] else charge.si()
    return self.replace(replacement.set(queue=queues[0]))

due = {"task": "shop.delegate", "schedule": 3600, "last_run_at": datetime(2020, 1, 1, tzinfo=UTC)}
app.conf.beat_schedule = {
    "near": {**due, "args": ["celery"]}, "far": {**due, "args": ["celery", "default"]}
}

@handler("order", retention="1h")
def order():
    task = current_task()
    task.step("nothing", lambda: None)
    task.wait_for("plain", timeout=0)
    task.wait_for("legal", signal="approval", timeout=0)
    task.first("race", {"one": Signal("one")}, timeout=0)
    task.wait_for("finance", signal="approval", timeout=None)

@handler("noop")
def noop(): ...
"""


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    keys = {
        "handlers": ["shop"],
        "queues": ["celery", "default"],
        "beat": True,
        "history": {},
        "http": {"listen": "127.0.0.1:0", "console": True},
    }
    directory = tmp_path_factory.mktemp("shop")
    with OnChronosd(directory, PROGRAM, redis_url=server.url, namespace="statements", **keys) as one:
        OF_THE_SESSION.add(one.start().pid)
        yield one
        OF_THE_SESSION.discard(one.pid)


@pytest.fixture
def namespace():
    """The namespace of ``shop``."""
    return "statements"


def test_a_task_that_expires_before_its_start_is_no_attempt(tab, shop):
    def counted(name, **labels):
        return total(scrape(address(shop)), name, kind="shop.stale", **labels)

    shop.script("[stale.apply_async(expires=-1) for _ in range(3)]; stale.delay()")
    wait_until(lambda: counted("chronos_tasks_processed_total") == 4)
    assert counted("chronos_task_duration_seconds_count") == 1
    page = tab()
    log_in(page, shop, "kinds")
    row = page.locator('[id="k-shop.stale"]')
    expect(row.locator("[data-l=failed]")).to_have_text("100%")
    expect(row.locator("[data-l=attempts]")).to_have_text("1")


@pytest.mark.parametrize("entry", ["near", "far"])
def test_an_entry_of_beat_has_the_outcome_of_its_replacement_task(tab, shop, entry):
    page = tab()
    log_in(page, shop, "schedules")
    row = page.locator(f'[id="s-shop:{entry}#beat"]')
    expect(row.locator("[data-l=last] a")).to_have_text("Dead letter")
    expect(row.locator("[data-l=next]")).to_contain_text("UTC")
    page.goto(row.locator("[data-l=last] a").evaluate("link => link.href"))
    expect(page.locator("h1")).to_have_text("shop.charge")


def test_a_wait_has_its_name_and_says_that_it_has_timed_out(tab, shop, client, inspector):
    task = client.enqueue("order", {})
    wait_until(lambda: inspector.find_task(task.id).waits_for == "finance")
    page = tab()
    base = log_in(page, shop, "waiting?q=finance")
    expect(page.locator(".awaited")).to_have_text("signal 'approval' in the wait 'finance'")
    page.goto(f"{base}tasks/default/{task.id}")
    statuses = page.locator("#steps .status")
    expect(statuses).to_have_text(["done", "timed out", "timed out", "timed out", "waiting"])
    expect(page.locator("#steps code")).to_have_text(["null"])
    shown = shop.run_command("task", "show", task.id).stdout
    assert set(re.findall(r"(\w+)  timed out", shown)) == {"plain", "legal", "race"}
    assert "signal 'approval' in the wait 'finance'" in shown
    stored = json.loads(shop.run_command("task", "show", task.id, "--json").stdout)
    assert stored["steps"]["legal"] is None
    client.signal(task.id, "approval", True, append=True)  # the replay reads the timeouts
    wait_until(lambda: inspector.find_task(task.id).state is State.COMPLETED)


def test_the_action_log_leads_to_the_records_of_a_deleted_workflow(tab, shop, client, inspector, redis):
    chain = client.enqueue_chain(Chain().then("noop", {}).then("noop", {}, delay="1h"))
    wait_until(lambda: inspector.ended_tasks(text=chain.id).tasks)
    assert shop.run_command("workflow", "cancel", chain.id, "--yes").returncode == 0
    page = tab()
    base = log_in(page, shop, f"workflows/{chain.id}")
    page.get_by_role("link", name="Tasks in the history").press("Enter")
    expect(page.locator("tr", has_text="succeeded")).to_contain_text("noop")

    redis.delete(*redis.keys(f"statements:*{chain.id}*"))  # as at their expiry
    page.goto(f"{base}actions")
    page.get_by_role("link", name=chain.id).press("Enter")
    expect(page.locator("tr", has_text="succeeded")).to_contain_text("noop")
    assert f"task ls --history --search {chain.id}" in shop.run_command("workflow", "show", chain.id).stderr
