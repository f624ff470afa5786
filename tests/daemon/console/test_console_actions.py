"""Every button of the console, pressed in a real browser over a real daemon."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest
import redis as redis_py

from chronosd import Client, Inspector, State
from chronosd.broker.commands import redis_command, send
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.keys import Namespace
from chronosd.broker.message import Message, encode
from chronosd.values.opaque import OPAQUE
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Page

pytestmark = pytest.mark.browser

HANDLERS = """
    import asyncio
    import time
    from pathlib import Path
    from chronosd import RetryIn, SkipRetry, Task

    async def send(task: Task[dict]) -> None:
        if not Path(__file__).with_name(f"{task.queue}.works").exists():
            if task.queue == "many":  # not the same cause as in the other queues
                raise SkipRetry("mailbox is full")
            raise SkipRetry(f"smtp{task.args['n'] % 3}.example.net: connection refused")

    async def close(task: Task[dict]) -> None:
        raise SkipRetry(f"order {task.args['n']}: {task.args['cause']}")

    async def trial(task: Task[dict]) -> None:
        await task.sleep("trial", "14d")

    async def busy(task: Task[dict]) -> None:
        raise RetryIn("1h")

    def block(task: Task[dict]) -> None:
        time.sleep(3600)

    async def wait(task: Task[dict]) -> None:
        await asyncio.sleep(3600)
"""
QUEUES = ["all", "delete", "filter", "one", "paused", "scheduled", "selected", "stop", "stuck", "timer"]
QUEUES += ["dated", "later", "many", "waiting", "retry", "reused", "keys"]
KINDS = {"mail:send": "send", "order:close": "close", "block": "block", "wait": "wait"}
KINDS |= {"trial": "trial", "busy": "busy"}
NIGHTLY = {"kind": "mail:send", "cron": "0 3 1 1 *", "queue": "timer", "args": {"n": 1}}


@pytest.fixture(scope="module")
def shop(server: EmbeddedServer, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    """A daemon with a queue for each test."""
    with Daemon(
        tmp_path_factory.mktemp("shop"),
        redis_url=server.url,
        namespace="actions",
        handlers=HANDLERS,
        config={
            "queues": QUEUES,
            "handlers": {kind: f"handlers:{name}" for kind, name in KINDS.items()},
            "schedules": {
                "nightly": {"kind": "mail:send", "cron": "0 3 1 1 *", "queue": "timer", "args": {"n": 1}}
            },
            "http": {"listen": "127.0.0.1:0", "console": True},
        },
    ) as daemon:
        daemon.start()
        OF_THE_SESSION.add(daemon.pid)
        yield daemon
        OF_THE_SESSION.discard(daemon.pid)


@pytest.fixture
def namespace() -> str:
    """The namespace of ``shop``."""
    return "actions"


def die(client: Client, inspector: Inspector, queue: str, count: int) -> None:
    """Has a queue get that many dead letters."""
    for number in range(count):
        client.enqueue("mail:send", {"n": number}, queue=queue)
    wait_until(lambda: inspector.queue_stats(queue).archived == count, what="the dead letters")


def has(inspector: Inspector, queue: str, **counts: int) -> None:
    """Waits until the queue has so many tasks in these states."""

    def is_so() -> bool:
        stats = inspector.queue_stats(queue)
        return all(getattr(stats, state) == count for state, count in counts.items())

    wait_until(is_so, what=f"{queue}: {counts}")


def heal(shop: Daemon, queue: str) -> None:
    """Tasks of this queue succeed from now on."""
    (shop.directory / f"{queue}.works").touch()


def says(page: Page, text: str) -> None:
    page.locator(".notice", has_text=re.compile(text)).first.wait_for()


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).first.click()
    page.mouse.move(0, 0)  # a pointer that rests on a button of the next page would hold its updates


def newest(inspector: Inspector) -> tuple[str, str, str, int]:
    """What the log of actions says last."""
    action = inspector.actions(1)[0]
    return action.action, action.queue, f"{action.user} {action.source}", action.count


@pytest.mark.slow
def test_dead_letters_of_one_reason_are_tried_and_then_all_run_again(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "all", 41)
    page = tab()
    log_in(page, shop, "dead?queue=all")
    expect(page.locator(".letter summary > b")).to_have_text("41")
    tried = page.locator("[name=seen]").first.input_value()
    press(page, "Try one")
    says(page, "has failed: .*connection refused")
    heal(shop, "all")
    wait_until(lambda: page.reload() and page.locator("[name=seen]").first.input_value() != tried)
    press(page, "Try one")
    says(page, "has succeeded")
    has(inspector, "all", archived=40)
    press(page, "Run all")
    assert page.get_by_role("heading").inner_text() == "Run 40 dead letters again?"
    assert "are not changed" in page.locator("main").inner_text()
    press(page, "Run 40 dead letters")
    says(page, "40 tasks of all run again")
    has(inspector, "all", archived=0, pending=0)
    assert newest(inspector) == ("task run-all", "all", "anna console", 40)


CAUSES = ["card declined", "no such order", "stock is locked", "tax service timed out", "address incomplete"]


@pytest.mark.slow
@pytest.mark.parametrize("way", ["mouse", "keyboard"])
def test_41_dead_letters_among_5000_others_are_found_tried_and_run_again_from_the_overview(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector, way: str
) -> None:
    others = 5000 - inspector.queue_stats("many").archived  # the first of the two has them still
    calls = [("order:close", {"cause": CAUSES[n % 5], "n": n}, {"queue": "many"}) for n in range(others)]
    for start in range(0, others, 1000):
        client.enqueue_many(calls[start : start + 1000])
    shop.directory.joinpath("many.works").unlink(missing_ok=True)
    client.enqueue_many([("mail:send", {"n": n}, {"queue": "many"}) for n in range(41)])
    wait_until(lambda: inspector.queue_stats("many").archived == 5041, what="the dead letters")
    heal(shop, "many")
    page = tab()
    log_in(page, shop)
    if way == "mouse":
        page.get_by_label("Pages").get_by_role("link", name="Dead letters").click()
        letter = page.locator(".letter", has_text="mail:send in many")
        letter.get_by_role("button", name="Try one").click()
        says(page, "has succeeded")
        letter.get_by_role("button", name="Run all").click()
        press(page, "Run 40 dead letters")
    else:
        page.keyboard.press("d")
        go_to_letter(page)
        page.keyboard.press("Tab")  # Try one
        page.keyboard.press("Enter")
        says(page, "has succeeded")
        go_to_letter(page)
        page.keyboard.press("Tab")
        page.keyboard.press("Tab")  # Run all
        page.keyboard.press("Enter")
        page.get_by_role("heading", name="Run 40 dead letters again?").wait_for()
        page.locator("main button:focus").wait_for()
        page.keyboard.press("Enter")
    says(page, "40 tasks of many run again")
    has(inspector, "many", archived=5000, pending=0, active=0)


def go_to_letter(page: Page) -> None:
    """Moves the focus down to the reason of the 41."""
    page.locator(".letter", has_text="mail:send in many").wait_for()
    page.wait_for_load_state()  # until then the page has no script
    focused = page.locator(".letter:focus-within")
    page.keyboard.press("j")
    while "mail:send in many" not in focused.inner_text():
        page.keyboard.press("j")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("queue", "path", "button"),
    [("delete", "dead?queue=delete", "Delete"), ("later", "queues/later?state=archived", "Delete all…")],
)
def test_dead_letters_that_come_after_the_question_are_left_alone(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector, queue: str, path: str, button: str
) -> None:
    """Those of a queue's page were deleted too, although the question said that they are not."""
    die(client, inspector, queue, 3)
    page = tab()
    log_in(page, shop, path)
    press(page, button)
    assert "Delete 3 dead letters?" in page.locator("h1").inner_text()
    client.enqueue("mail:send", {"n": 9}, queue=queue)
    has(inspector, queue, archived=4)
    press(page, "Delete 3 dead letters")
    says(page, f"3 tasks of {queue} deleted")
    has(inspector, queue, archived=1)


@pytest.mark.slow
@pytest.mark.parametrize(("state", "options"), [("pending", {}), ("scheduled", {"delay": "1h"})])
def test_waiting_tasks_that_come_after_the_question_are_left_alone(
    tab, shop, client, inspector, state, options
):
    call = ("wait", {}, {"queue": state + "-unserved", **options})
    queue = client.enqueue_many([call] * 3)[0].queue
    page = tab()
    log_in(page, shop, f"queues/{queue}?state={state}")
    press(page, "Delete all…")
    page.get_by_role("heading", name="Delete 3 tasks?").wait_for()
    later = {task.id for task in client.enqueue_many([call] * 50)}
    press(page, "Delete 3 tasks")
    says(page, f"(?<!of )\\b3 tasks of {queue} deleted")
    assert {task.id for task in inspector.list_tasks(queue, state, limit=100).tasks} == later


@pytest.mark.slow
def test_deleting_all_keeps_what_celery_has_to_be_told(tab, shop, client):
    client.enqueue("shop.add", {"args": "()", OPAQUE: "message"}, queue="celery-unserved")
    page = tab()
    log_in(page, shop, "queues/celery-unserved?state=pending")
    press(page, "Delete all…")
    press(page, "Delete 1 task")
    says(page, "(?<!of )1 task of celery-unserved deleted")
    queue = Namespace(shop.namespace).queue("celery-unserved")
    assert client.core.drive(send(redis_command("SCARD", queue.unreported))) == 1


@pytest.mark.slow
def test_under_retry_sleeping_tasks_are_deleted_apart_and_later_failures_are_left_alone(
    tab, shop, client, inspector
):
    client.enqueue_many([(kind, {}, {"queue": "retry"}) for kind in ["busy"] * 3 + ["trial"] * 2])
    later = client.enqueue("busy", queue="retry", delay="1h")
    has(inspector, "retry", retry=5)
    page = tab()
    log_in(page, shop, "queues/retry?state=retry")
    assert page.get_by_role("cell", name="Waits for sleep 'trial'").count() == 2
    press(page, "Delete all…")
    page.get_by_text("2 tasks are under way").wait_for()
    inspector.run_task(later.id, "retry")
    has(inspector, "retry", retry=6)
    press(page, "Delete 3 tasks")
    says(page, "(?<!of )3 tasks of retry deleted")
    page.locator(".choice").get_by_role("link", name="Waiting").click()
    press(page, "Delete waiting…")
    press(page, "Delete 2 waiting tasks")
    says(page, "(?<!of )2 tasks of retry deleted")
    assert [task.id for task in inspector.list_tasks("retry", "retry").tasks] == [later.id]


@pytest.mark.slow
def test_selected_tasks_that_were_completed_or_replaced_after_the_question_are_skipped(
    tab, shop, client, inspector
):
    heal(shop, "reused")
    options = {"queue": "reused", "delay": "1h", "retention": "1h"}
    client.enqueue_many([("mail:send", {}, {"task_id": name, **options}) for name in "abcd"])
    page = tab()
    log_in(page, shop, "queues/reused?state=scheduled")
    page.get_by_label("All on this page").check()
    press(page, "Run now")
    page.get_by_role("heading", name="Run 4 tasks?").wait_for()
    inspector.run_task("a", "reused")
    inspector.delete_task("b", "reused")
    client.enqueue("mail:send", task_id="b", **options)
    has(inspector, "reused", completed=1)
    press(page, "Run 4 tasks")
    says(page, "2 tasks were queued to run; 2 others are skipped, because of a change")
    has(inspector, "reused", scheduled=1, completed=3)


@pytest.mark.slow
def test_what_a_filter_finds_is_deleted_and_nothing_else(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "filter", 9)
    page = tab()
    log_in(page, shop, "queues/filter?state=archived")
    page.get_by_role("searchbox", name="Text").fill("smtp1")
    press(page, "Delete all…")  # applies the filter that was only typed
    page.wait_for_url("**text=smtp1**")
    press(page, "Delete all…")
    press(page, "Delete 3 dead letters")
    says(page, "3 tasks of filter deleted")
    has(inspector, "filter", archived=6)


@pytest.mark.slow
def test_dead_letters_are_filtered_by_time_and_only_these_are_deleted(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "dated", 3)
    page = tab()
    log_in(page, shop, "queues/dated?state=archived")
    page.get_by_label("Since").fill("2100-01-01T00:00")
    press(page, "Filter")
    assert "No match" in page.locator("main").inner_text()
    assert page.get_by_role("button", name="Delete all…").count() == 0
    page.get_by_label("Since").fill("2020-01-01T00:00")
    press(page, "Filter")
    press(page, "Delete all…")
    assert "1 Jan 2020" in page.locator("main").inner_text()
    press(page, "Delete 3 dead letters")
    has(inspector, "dated", archived=0)


@pytest.mark.slow
def test_a_long_action_says_how_far_it_is_and_can_be_stopped(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "stop", 60)
    heal(shop, "stop")
    page = tab()
    log_in(page, shop, "queues/stop?state=archived")
    press(page, "Run all…")
    page.get_by_label("At most").fill("2")
    press(page, "Run 60 dead letters")
    says(page, r"\d+ of 60 tasks of stop run again")
    press(page, "Stop")
    says(page, "then stopped")
    left = inspector.queue_stats("stop").archived
    assert 0 < left < 60
    assert newest(inspector) == ("task run-all", "stop", "anna console", 60 - left)


@pytest.mark.slow
def test_selected_tasks_are_run_and_deleted_together(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "selected", 5)
    heal(shop, "selected")
    page = tab()
    log_in(page, shop, "queues/selected?state=archived")
    for place in range(2):
        page.locator("td input[type=checkbox]").nth(place).check()
    press(page, "Run again")
    press(page, "Run 2 tasks")
    says(page, "2 tasks were queued to run")
    has(inspector, "selected", archived=3)
    page.locator("td input[type=checkbox]").nth(1).check()
    press(page, "Delete")
    press(page, "Delete this task")
    says(page, "is deleted")
    has(inspector, "selected", archived=2)


@pytest.mark.slow
def test_one_task_is_run_again_and_another_deleted(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    die(client, inspector, "one", 2)
    first, second = (task.id for task in inspector.list_tasks("one", "archived").tasks)
    page = tab()
    base = log_in(page, shop, f"tasks/one/{first}")
    press(page, "Run again")
    says(page, f"{first} .mail:send. has failed: smtp.*connection refused")
    assert page.url == f"{base}tasks/one/{first}"
    assert newest(inspector) == ("task run", "one", "anna console", 1)
    page.goto(f"{base}tasks/one/{second}")
    press(page, "Delete")
    assert "cannot be restored" in page.locator("main").inner_text()
    press(page, "Delete this task")
    says(page, "is deleted")
    assert page.url == f"{base}queues/one"
    has(inspector, "one", archived=1)


def test_a_discarded_failure_is_not_shown_as_a_success(tab: Tab, shop: Daemon, client: Client) -> None:
    task = client.enqueue("order:close", {"n": 1, "cause": "no"}, queue="scheduled", delay="1h", discard=True)
    page = tab()
    log_in(page, shop, f"tasks/scheduled/{task.id}")
    press(page, "Run now")
    says(page, "may have failed|was queued to run")
    wait_until(lambda: client.status(task).state is None)


def test_a_schedule_whose_last_task_is_gone_shows_no_success(
    tab: Tab, shop: Daemon, server: EmbeddedServer, inspector: Inspector
) -> None:
    (nightly,) = wait_until(inspector.schedules)
    with redis_py.Redis.from_url(server.url) as redis:
        redis.set(Namespace("actions").schedule(nightly.id, nightly.queue).fired, 1_700_000_000)
    page = tab()
    log_in(page, shop, "schedules")
    assert page.locator("td[data-l=last]").inner_text().startswith("Ended")
    assert page.locator("main .green").count() == 0


def test_a_schedule_whose_last_task_sleeps_shows_no_failure(
    tab: Tab, shop: Daemon, server: EmbeddedServer, inspector: Inspector
) -> None:
    (nightly,) = wait_until(inspector.schedules)
    namespace, task_id = Namespace("actions"), f"{nightly.id}:1700000001"
    queue = namespace.queue(nightly.queue)
    msg = encode(Message(task_id, nightly.kind, nightly.queue, b"{}"), State.RETRY)  # without an error
    with redis_py.Redis.from_url(server.url) as redis:
        redis.hset(queue.task(task_id), mapping={"msg": msg, "state": State.RETRY.value})
        redis.zadd(queue.retry, {task_id: 4_000_000_000})
        redis.set(namespace.schedule(nightly.id, nightly.queue).fired, 1_700_000_001)
    page = tab()
    log_in(page, shop, "schedules")
    try:
        wait_until(lambda: page.reload() and "Waiting" in page.locator("td[data-l=last]").inner_text())
    finally:
        inspector.delete_task(task_id, nightly.queue)


def test_a_scheduled_task_runs_now(tab: Tab, shop: Daemon, client: Client, inspector: Inspector) -> None:
    heal(shop, "scheduled")
    task = client.enqueue("mail:send", {"n": 1}, queue="scheduled", delay="1h")
    page = tab()
    base = log_in(page, shop, f"tasks/scheduled/{task.id}")
    copied = page.get_by_text("Copy as command").get_attribute("data-copy")
    assert copied == f"chronosd task show scheduled {task.id} -c {shop.config_path}"
    press(page, "Run now")
    says(page, "has succeeded")
    assert page.url == f"{base}queues/scheduled", "the task is gone, and its page with it"
    has(inspector, "scheduled", scheduled=0, pending=0)


def test_a_running_task_is_cancelled(tab: Tab, shop: Daemon, client: Client, inspector: Inspector) -> None:
    task = client.enqueue("wait", {}, queue="waiting")
    has(inspector, "waiting", active=1)
    page = tab()
    log_in(page, shop, f"tasks/waiting/{task.id}")
    press(page, "Cancel")
    says(page, f"Task {task.id} .wait. is being cancelled")
    has(inspector, "waiting", active=0, archived=1)


@pytest.mark.slow
def test_a_handler_that_cannot_be_interrupted_is_cancelled_by_force(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    client.enqueue("block", {}, queue="stuck")
    other = client.enqueue("wait", {}, queue="stuck")
    has(inspector, "stuck", active=2)
    page = tab()
    log_in(page, shop, "active")
    row = page.locator("tr", has=page.get_by_role("link", name="block"))
    row.get_by_role("button", name="Cancel").click()
    expect(row).to_contain_text("being cancelled")
    row.get_by_role("button", name="Cancel by force…").click()
    expect(page.locator("main")).to_contain_text("its worker is killed")
    expect(page.locator("main")).to_contain_text(f"1 other task would start again: {other.id} (wait).")
    press(page, "Cancel this task")
    says(page, "cancelled by force")
    has(inspector, "stuck", active=1, archived=1)
    client.cancel(other)


@pytest.mark.slow(in_gate=True)
def test_a_queue_is_paused_and_resumed(tab: Tab, shop: Daemon, inspector: Inspector) -> None:
    page = tab()
    log_in(page, shop, "queues/paused")
    press(page, "Pause")
    says(page, "Queue paused is paused")
    assert inspector.paused_queues() == ("paused",)
    press(page, "Resume")
    says(page, "Queue paused is resumed")
    assert inspector.paused_queues() == ()
    assert newest(inspector) == ("queue resume", "paused", "anna console", 1)


def test_a_schedule_runs_now(tab: Tab, shop: Daemon, inspector: Inspector) -> None:
    page = tab()
    log_in(page, shop, "schedules")
    press(page, "Run now")
    says(page, "A task of nightly was enqueued in timer")
    has(inspector, "timer", archived=1)


@pytest.mark.slow
def test_stored_schedules_are_paged_paused_and_resumed(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    names = [*(f"a{i:02}" for i in range(50)), "z <b>&start=?"]
    for name in names:
        client.schedule(name, "wait", {"for": name}, every="1000h", queue="timer")
    try:
        page = tab()
        log_in(page, shop, "schedules")
        assert page.locator("td.first .name").all_inner_texts() == ["nightly", *names[:50]]
        page.get_by_role("link", name="Next").click()
        page.wait_for_url("**/schedules?start=*")
        press(page, "Pause")
        says(page, "is paused")
        assert page.locator("td.first .name").all_inner_texts() == names[50:]
        assert page.locator("td.first code").inner_text() == '{"for":"z <b>&start=?"}'
        assert page.locator("td[data-l=next]").inner_text() == "paused"
        press(page, "Resume")
        says(page, "is resumed")
        assert [(one.action, one.detail) for one in inspector.actions(1)] == [("schedule resume", names[50])]
    finally:
        for name in names:
            client.unschedule(name)


@pytest.mark.slow
def test_the_daemon_is_scaled_restarted_and_told_to_fetch_nothing(tab: Tab, shop: Daemon) -> None:
    page = tab()
    log_in(page, shop, "active")
    page.get_by_label("Workers").fill("2")
    press(page, "Scale")
    says(page, "will have 2 workers")
    expect(page.get_by_label("Workers")).to_have_value("2")
    pids = shop.wait_workers(2)
    press(page, "Restart")
    says(page, "The restart of 2 workers has begun")
    shop.wait_workers(2, without=pids)
    press(page, "Stop fetching")
    says(page, "stopped fetching")
    assert shop.ask("status")["quiet"]
    press(page, "Resume fetching")
    says(page, "resumed fetching")
    assert not shop.ask("status")["quiet"]


def test_a_daemon_whose_workers_must_not_overlap_is_restarted(daemon, tab: Tab) -> None:
    alone = daemon(workers=1, overlap_workers=False, http={"listen": "127.0.0.1:0", "console": True}).start()
    pids = alone.wait_workers(1)
    page = tab()
    log_in(page, alone, "active")
    press(page, "Restart")
    says(page, "It also applies edits of the file")
    alone.wait_workers(1, without=pids)


@pytest.mark.slow
def test_a_key_is_limited_resumed_and_paused(
    tab: Tab, shop: Daemon, client: Client, inspector: Inspector
) -> None:
    client.pause_key("keys", "acme")
    page = tab()
    log_in(page, shop, "queues/keys")
    form = page.locator("form", has_text="Set limits")
    for label, value in (("Key", "acme"), ("max_in_flight", "2"), ("rate_limit", "fast"), ("burst", "20")):
        form.get_by_label(label).fill(value)
    press(page, "Set limits")
    expect(page.get_by_role("alert")).to_contain_text("Not done: rate_limit: must be a rate")
    form.get_by_label("rate_limit").fill("5/s")
    press(page, "Set limits")
    says(page, "has its own limits")
    page.locator("#keys tr", has_text="max_in_flight 2, rate_limit 5/s, burst 20").get_by_text(
        "Resume", exact=True
    ).click()
    says(page, "Key acme is resumed")
    assert newest(inspector) == ("queue resume", "keys", "anna console", 1)
    form = page.locator("form", has=page.get_by_label("Duration of the pause"))
    form.get_by_label("Key").fill("acme")
    form.get_by_label("Duration of the pause").fill("1h")
    form.get_by_role("button").click()
    says(page, "Key acme is paused")
    assert inspector.queue_keys("keys").keys[0].paused_until
