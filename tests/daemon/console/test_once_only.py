"""In a real browser, a click acts once, and on the task that the operator has aimed at."""

import pytest

from chronosd import Client, State
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import expect, log_in
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S, wait_until

pytestmark = pytest.mark.browser

HANDLERS = """
    import asyncio
    from pathlib import Path
    from chronosd import SkipRetry, Task

    HERE = Path(__file__).parent

    async def refund(task: Task[dict]) -> None:
        if task.args.get("fails") and not (HERE / f"{task.queue}.works").exists():
            raise SkipRetry("the gateway is down")
        with (HERE / f"{task.queue}.refunds").open("a") as refunds:
            refunds.write(f"{task.id}\\n")

    async def approve(task: Task[dict]) -> None:
        await task.wait_for("approve", timeout=None)

    async def hold(task: Task[dict]) -> None:
        while not (HERE / f"{task.id}.ends").exists():
            await asyncio.sleep(0.02)
"""
BUTTONS = ["Run again", "Run now", "Try one", "Send signal"]
QUEUES = [f"{name.replace(' ', '-')}-{script}" for name in BUTTONS for script in (True, False)]


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    config = {
        "queues": ["default", *QUEUES],
        "handlers": {kind: f"handlers:{kind}" for kind in ("refund", "approve", "hold")},
        "http": {"listen": "127.0.0.1:0", "console": True},
    }
    directory = tmp_path_factory.mktemp("shop")
    with Daemon(directory, redis_url=server.url, namespace="once", handlers=HANDLERS, config=config) as one:
        one.start()
        OF_THE_SESSION.add(one.pid)
        yield one
        OF_THE_SESSION.discard(one.pid)


@pytest.fixture
def namespace():
    """The namespace of ``shop``."""
    return "once"


def press_twice(page, name, is_done):
    """Clicks a button again after the action is done, but before the browser has got the first response."""
    requests = []

    def lose_first_response(route):
        requests.append(route.request.post_data)
        if len(requests) > 1:
            route.continue_()
            return
        route.fetch(max_redirects=0, headers={**route.request.headers, "sec-fetch-site": "same-origin"})
        route.fulfill(status=204)  # the browser stays on its page

    page.route("**/do", lose_first_response)
    button = page.get_by_role("button", name=name, exact=True)
    with page.expect_response("**/do"):
        button.click(no_wait_after=True)
    wait_until(is_done, what="the first click's effect")
    button.click()
    expect(page.locator("p.notice")).to_contain_text("the repeats changed nothing")
    assert requests == requests[:1] * 2


@pytest.mark.parametrize("script", [True, False])
@pytest.mark.parametrize("name", BUTTONS[:3])
def test_a_double_click_runs_one_refund(tab, shop, client, inspector, name, script):
    queue = f"{name.replace(' ', '-')}-{script}"
    options = {"queue": queue, "retention": "1h", "delay": "1h" if name == "Run now" else None}
    tasks = [client.enqueue("refund", {"fails": True}, **options) for _ in range(2)]
    wait_until(lambda: name == "Run now" or inspector.queue_stats(queue).archived == 2)
    (shop.directory / f"{queue}.works").touch()
    page = tab(script=script)
    log_in(page, shop, f"dead?queue={queue}" if name == "Try one" else f"tasks/{queue}/{tasks[0].id}")
    wait_until(lambda: page.reload() and page.get_by_role("button", name=name, exact=True).count())
    press_twice(page, name, lambda: inspector.queue_stats(queue).completed == 1)
    stats = inspector.queue_stats(queue)
    assert (stats.pending, stats.active, stats.completed) == (0, 0, 1)
    assert len((shop.directory / f"{queue}.refunds").read_text().split()) == 1


@pytest.mark.parametrize("script", [True, False])
def test_a_double_click_reports_a_delivered_signal_as_sent(tab, shop, client, inspector, script):
    queue = f"Send-signal-{script}"
    task = client.enqueue("approve", queue=queue, retention="1h")
    wait_until(lambda: inspector.find_task(task.id).waits_for)
    page = tab(script=script)
    log_in(page, shop, f"tasks/{queue}/{task.id}")
    page.get_by_role("button", name="Send signal…").click()
    page.get_by_label("Value").fill("true")
    press_twice(page, "Send signal", lambda: client.status(task).state is State.COMPLETED)
    expect(page.locator("p.notice")).to_contain_text("Signal approve is sent")
    (logged,) = [action.detail for action in inspector.actions() if action.task == task.id]
    assert logged in ("approve: value delivered", "approve: value not yet checked")


def test_back_after_a_confirmed_action_leads_to_a_page(tab, shop, client):
    client.enqueue_many([("refund", {}, {"queue": "unserved"})] * 2)
    page = tab()
    base = log_in(page, shop, "queues/unserved?state=pending")
    page.get_by_role("button", name="Delete all…").click()
    page.wait_for_url("**/do?back=*")
    page.get_by_role("button", name="Delete 2 tasks").click()
    expect(page.locator(".job")).to_be_visible()
    page.go_back()
    expect(page).to_have_url(f"{base}queues/unserved?state=pending")


def test_a_resting_pointer_keeps_its_button_while_other_tasks_come_and_go(tab, shop, client, inspector):
    def start(task_id):
        client.enqueue("hold", task_id=task_id)
        wait_until(lambda: inspector.find_task(task_id).started_at)

    for task_id in ("short", "aimed", "innocent"):
        start(task_id)
    page = tab()
    log_in(page, shop, "active")
    expect(page.get_by_role("button", name="Cancel")).to_have_count(3)
    page.locator("tr:has([name=task][value=aimed])").get_by_role("button").hover()
    (shop.directory / "short.ends").touch()
    wait_until(lambda: inspector.queue_stats("default").active == 2)
    page.evaluate("movedAt = -Infinity; refresh()")  # the pointer has rested for long, and the timer fires
    expect(page.locator(".live")).to_have_text("Held")
    page.mouse.down()
    page.mouse.up()
    expect(page.locator("p.notice")).to_contain_text("Task aimed (hold) is being cancelled")
    wait_until(lambda: inspector.find_task("aimed").state is State.ARCHIVED)
    assert not inspector.find_task("innocent").is_cancelled
    page.mouse.move(0, 0)
    (shop.directory / "innocent.ends").touch()
    expect(page.get_by_role("button", name="Cancel")).to_have_count(0)


@pytest.mark.slow
def test_two_daemons_share_the_outcome_of_a_form_and_a_paused_key(daemon, shared_url, tmp_path, tab):
    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("k" * 32)
    http = {"listen": "127.0.0.1:0", "console": True, "session_key_file": str(tmp_path / "key")}
    queues = {"default": {"per_key": {"max_in_flight": 4}}}  # or workers would notice the pause only later
    config = {"handlers": {"refund": "handlers:refund"}, "queues": queues, "http": http}
    daemons = [daemon(handlers=HANDLERS, config=config, redis_url=shared_url).start() for _ in range(2)]
    with Client(shared_url, namespace="once", timeout=LONG_S) as client:
        task = client.enqueue("refund", retention="1h", delay="1h")
        page, older = tab(script=False), tab(script=False)
        log_in(page, daemons[0], f"tasks/default/{task.id}")
        other = log_in(older, daemons[1], f"tasks/default/{task.id}")
        with page.expect_request("**/do") as sent:
            page.get_by_role("button", name="Run now").click()
        wait_until(lambda: client.status(task).state is State.COMPLETED)

        repeat = page.request.post(f"{other}do", data=sent.value.post_data, headers={"origin": other[:-1]})
        assert "the repeats changed nothing" in repeat.text()
        older.get_by_role("button", name="Run now").click()
        expect(older.locator("p.notice")).to_contain_text("and is now completed")
        refunds = [file.read_text() for file in tmp_path.glob("daemon*/default.refunds")]
        assert refunds == [f"{task.id}\n"]

        log_in(page, daemons[0], "queues/default")
        page.get_by_label("Key").first.fill("globex ")
        page.get_by_role("button", name="Pause key").click()
        expect(page.locator("p.notice")).to_contain_text("Key globex is paused")
        held, free = (client.enqueue("refund", key=key, retention="1h") for key in ("globex", "acme"))
        wait_until(lambda: client.status(free).state is State.COMPLETED)
        assert client.status(held).state is State.PENDING
        older.goto(f"{other}queues/default")
        older.locator("#keys tr", has_text="globex").get_by_role("button", name="Resume").click()
        wait_until(lambda: client.status(held).state is State.COMPLETED)


@pytest.mark.slow
def test_a_daemon_is_controlled_once_while_redis_is_down(daemon, proxy, tab):
    one = daemon(redis_url=proxy.url, http={"listen": "127.0.0.1:0", "console": True}).start()
    page = tab(script=False, status=503)
    log_in(page, one, "active")
    proxy.mode = "refuse"
    with page.expect_request("**/do") as sent:
        page.get_by_role("button", name="Stop fetching").click()
    expect(page.locator("p.notice")).to_contain_text("has stopped fetching")
    assert one.ask("status")["quiet"]
    one.ask("resume")
    headers = {"sec-fetch-site": "same-origin"}
    repeat = page.request.post(sent.value.url, data=sent.value.post_data, headers=headers)
    assert "the repeats changed nothing" in repeat.text()
    assert not one.ask("status")["quiet"]


@pytest.mark.parametrize("script", [True, False])
def test_the_second_click_of_a_double_click_misses_the_buttons_of_the_next_page(tab, shop, script):
    page = tab(script=script)
    log_in(page, shop, "queues/default")
    devtools = page.context.new_cdp_session(page)
    devtools.send("Animation.setPlaybackRate", {"playbackRate": 0})  # the next page stays new
    page.reload()
    page.get_by_role("button", name="Pause", exact=True).click(force=True)
    page.reload()
    assert page.get_by_role("button", name="Resume").count() == 0
    devtools.send("Animation.setPlaybackRate", {"playbackRate": 1})
    page.get_by_role("button", name="Pause", exact=True).click()
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("p.notice")).to_contain_text("is resumed")
