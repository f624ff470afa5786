"""Bulk reruns, `doctor`, the metrics and the console agree on which dead letters are decisions."""

import json

import pytest

from chronosd import State
from tests.support.interfaces.browser import expect, log_in
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import asyncio
    from pathlib import Path
    from chronosd import Group, Signal, TaskFailed, current_task, handler

    HERE = Path(__file__).parent

    def effect(what):
        with open(HERE / "effects", "a") as file:
            file.write(what + "\\n")

    @handler("charge", max_retry=0)
    async def charge(order: str):
        if not (HERE / "works").exists():
            raise ConnectionError("the bank is down")
        effect(f"charge {order}")

    @handler("remind")
    async def remind(order: str):
        await current_task().sleep("nap", "1h")
        effect(f"remind {order}")

    @handler("endless")
    async def endless(order: str):
        effect(f"begin {order}")
        while not (HERE / "works").exists():
            await asyncio.sleep(0.05)

    @handler("pay")
    async def pay(order: str):
        await current_task().run("charge", charge.bind(order))

    @handler("order", retention="1h")
    async def order(how: str):
        task = current_task()
        pair = Group().add(charge.bind(how)).add(charge.bind(how), queue="other")
        child = {"nested": pay.bind(how), "group": pair}.get(how, charge.bind(how))
        try:
            await task.run("pay", child)
        except TaskFailed:
            await task.step("cancel", effect, f"cancel {how}")
            if how == "asleep":
                await task.sleep("nap", "1h")

    @handler("count")
    async def count():
        pass

    @handler("tolerant", retention="1h")
    async def tolerant():
        group = Group().add(charge.bind("tolerated")).on_complete(count.bind(), allow_failures=True)
        await current_task().run("all", group)

    @handler("race", retention="1h")
    async def race():
        options = {"yes": Signal("yes"), "late": remind.bind("loser"), "busy": endless.bind("loser")}
        await current_task().first("answer", options)

    class Declined(Exception):
        def __init__(self):
            self.reply = type("Reply", (), {"code": 51})()

    def ask_bank():
        if not (HERE / "asked").exists():
            (HERE / "asked").touch()
            raise Declined()

    @handler("diverge", max_retry=3)
    async def diverge():
        task = current_task()
        try:
            await task.step("ask", ask_bank)
        except Declined as error:
            await task.step("refuse", str, error.reply.code)
            await task.sleep("nap", 0.01)
        else:
            effect("ship diverged")
"""
CONFIG = {
    "handlers": ["handlers"],
    "queues": ["default", "other"],
    "workers": 1,
    "http": {"listen": "127.0.0.1:0", "console": True},
}


@pytest.fixture
def running(daemon):
    return daemon(handlers=HANDLERS, config=CONFIG).start()


def effects(running):
    path = running.directory / "effects"
    return sorted(path.read_text().splitlines()) if path.exists() else []


def letters(inspector):
    found = [task for queue in ("default", "other") for task in inspector.list_tasks(queue, "archived").tasks]
    return sorted((task.kind, *(task.args or {}).values(), task.decision or "") for task in found)


def cancel_a_sleeper(client, inspector):
    task = client.enqueue("remind", {"order": "cancelled"})
    wait_until(lambda: inspector.find_task(task.id).is_sleeping)
    client.cancel(task)
    return task


def test_a_bulk_rerun_repeats_failures_and_undoes_no_decision(running, client, inspector):
    sleeper = cancel_a_sleeper(client, inspector)
    race, worker = client.enqueue("race"), client.enqueue("endless", {"order": "by hand"})
    for how in ("done", "asleep", "nested", "group"):
        client.enqueue("order", {"how": how})
    client.enqueue("pay", {"order": "unhandled"})
    client.enqueue("tolerant")
    client.enqueue("diverge", max_retry=3)
    wait_until(lambda: {"begin by hand", "begin loser"} <= set(effects(running)))
    wait_until(
        lambda: any(t.args == {"order": "loser"} for t in inspector.list_tasks("default", "retry").tasks)
    )
    client.cancel(worker)
    client.signal(race, "yes")
    expected = [
        ("charge", "asleep", "handled"),
        ("charge", "done", "handled"),
        ("charge", "group", "handled"),
        ("charge", "group", "handled"),
        ("charge", "nested", "handled"),
        ("charge", "tolerated", ""),
        ("charge", "unhandled", ""),
        ("diverge", "diverged"),
        ("endless", "by hand", "cancelled"),
        ("endless", "loser", "cancelled"),
        ("pay", "nested", "handled"),
        ("pay", "unhandled", ""),
        ("remind", "cancelled", "cancelled"),
        ("remind", "loser", "cancelled"),
    ]
    wait_until(lambda: letters(inspector) == expected, what="the dead letters")
    wait_until(lambda: sum(one.startswith("cancel") for one in effects(running)) == 4)
    assert inspector.find_task(sleeper.id).decision == "cancelled"

    findings = json.loads(running.run_command("doctor", "--json").stdout)["findings"]
    counts = {}
    for one in findings:
        counts[one["code"]] = counts.get(one["code"], 0) + one["count"]
    assert (counts["new-dead-letters"], counts["handled-failures"], counts["diverged-replays"]) == (3, 6, 1)
    assert "blocked-workflow" not in counts
    reasons = json.loads(running.run_command("task", "errors", "--json").stdout)["reasons"]
    assert sum(one["decisions"] for one in reasons) == 11
    assert f"task run default {sleeper.id}" not in running.run_command("task", "errors").stdout

    before = effects(running)
    (running.directory / "works").touch()
    said = running.run_command("task", "run-all", "--all-queues")
    assert "3 tasks now pending" in said.stdout
    assert "left out 11 decisions" in said.stderr
    new = ["charge tolerated", "charge unhandled"]
    wait_until(lambda: effects(running) == sorted(before + new))
    wait_until(lambda: letters(inspector) == [one for one in expected if one[-1]])

    moves = inspector.run_all("other")
    assert (moves.moved, moves.left_out) == (0, 1)
    said = json.loads(running.run_command("task", "run-all", "other", "--include-decisions", "--json").stdout)
    assert (said["run"], said["left_out"]) == (1, 0)
    wait_until(lambda: "charge group" in effects(running))


@pytest.mark.slow
def test_the_metrics_count_dead_letters_by_decision(running, client, inspector):
    cancel_a_sleeper(client, inspector)
    client.result(client.enqueue("order", {"how": "done"}, retention="1h"), timeout=LONG_S)
    client.enqueue("charge", {"order": "plain"}, max_retry=0)

    def counted():
        metrics = scrape(address(running))
        decisions = ("none", "cancelled", "handled", "diverged")
        return [
            total(metrics, "chronos_dead_letters_total", queue="default", decision=one) for one in decisions
        ]

    wait_until(lambda: counted() == [1, 1, 1, 0], what="the counts")


@pytest.mark.slow
@pytest.mark.browser
def test_the_console_runs_decisions_only_if_a_box_is_ticked(running, client, inspector, tab):
    sleeper = cancel_a_sleeper(client, inspector)
    client.result(client.enqueue("order", {"how": "done"}, retention="1h"), timeout=LONG_S)
    client.enqueue("charge", {"order": "plain"}, max_retry=0)
    wait_until(lambda: inspector.queue_stats("default").archived == 3)
    (running.directory / "works").touch()
    page = tab()
    base = log_in(page, running, "dead")
    expect(page.locator(".letter", has_text="the bank is down")).to_contain_text(
        "1 cancelled, expired, handled, diverged, compensated or done"
    )
    expect(page.locator(".letter", has_text="remind").get_by_role("button")).to_have_text(["Delete"])

    def run_all(button, *, with_decisions):
        page.goto(f"{base.rstrip('/')}/queues/default?state=archived")
        page.get_by_role("button", name="Run all…").click()
        page.get_by_label(
            "Also run 2 dead letters that were cancelled, expired, handled, diverged, compensated or done"
        ).set_checked(with_decisions)
        page.get_by_role("button", name=button).click()

    run_all("Run 1 dead letter", with_decisions=False)
    expect(page.locator(".notice")).to_contain_text(
        "2 left out as cancelled, expired, handled, diverged, compensated or done"
    )
    wait_until(lambda: effects(running) == ["cancel done", "charge plain"])
    run_all("Run 0 dead letters", with_decisions=True)
    wait_until(lambda: "charge done" in effects(running))
    wait_until(lambda: inspector.find_task(sleeper.id).state is not State.ARCHIVED)
