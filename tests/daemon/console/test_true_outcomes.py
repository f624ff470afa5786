"""In a real browser, an action harms nothing in silence, and the page tells its true outcome.

Two daemons serve the queues, on one server and on a cluster.
"""

import threading
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from chronosd import State
from chronosd.config.users import User, hash_password, write_users
from chronosd.inspector.operations import declared_kinds
from tests.support.apps.celery_project import CeleryProject
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import LIMIT_MS, expect, log_in
from tests.support.interfaces.scrape import address
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import wait_until

pytestmark = pytest.mark.browser

CONSOLE = {"listen": "127.0.0.1:0", "console": True}
HANDLERS = """
    import asyncio
    from pathlib import Path

    from chronosd import Kind, RetryIn, SkipRetry, Task, handler

    async def wait_for_file(name):
        while not (Path(__file__).parent.parent / name).exists():
            await asyncio.sleep(0.02)

    @handler("index", debounce="1h", debounce_key=lambda doc, **_: doc)
    def index(doc: str, revision: int) -> int:
        if revision == 0:
            raise SkipRetry("no such revision")
        return revision

    @handler("sync", unique="1h")
    def sync(account: str) -> None:
        raise RetryIn(3600, "no such account")

    @Kind("mail", dict, queue="mail").handler
    async def mail(task: Task[dict]) -> None:
        if task.retried < 3:
            raise RetryIn(3600 if task.retried == 2 else 0, "smtp is down")
        await wait_for_file("mail")

    @Kind("report", dict, retention="1h").handler
    async def report(task: Task[dict]) -> None:
        await wait_for_file(task.id)
"""


@pytest.fixture(scope="module", params=["server", pytest.param("cluster", marks=pytest.mark.slow)])
def client_url(request):
    return request.getfixturevalue(request.param).url


@pytest.fixture
def namespace(request):
    """The namespace of ``shops``, for the tests that use them."""
    return "outcomes" if "shops" in request.fixturenames else "outcomes-of-celery"


@pytest.fixture(scope="module")
def shops(client_url, tmp_path_factory):
    http = CONSOLE | {"enqueue": {"index": {}, "sync": {}}}
    config = {"queues": ["default", "mail"], "handlers": ["handlers"], "http": http}
    options = {"redis_url": client_url, "namespace": "outcomes", "handlers": HANDLERS, "config": config}
    directory = tmp_path_factory.mktemp("shops")
    with ExitStack() as stack:
        daemons = []
        for name in ("first", "second"):
            (directory / name).mkdir()
            daemons.append(stack.enter_context(Daemon(directory / name, **options)).start())
        OF_THE_SESSION.update(pids := [one.pid for one in daemons])
        yield daemons
        OF_THE_SESSION.difference_update(pids)


@pytest.fixture
def page(shops, tab, inspector):
    wait_until(lambda: declared_kinds(inspector))
    return tab()


def press(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def copy(page, shop, task, arguments):
    log_in(page, shop, f"tasks/default/{task.id}")
    press(page, "Enqueue a copy…")
    page.get_by_label("Arguments, as JSON").fill(arguments)
    press(page, "Enqueue")


def test_the_copy_of_a_debounced_task_leaves_a_newer_call_alone(page, shops, client, inspector):
    dead = client.enqueue("index", {"doc": "a", "revision": 0}, debounce=False)
    wait_until(lambda: inspector.find_task(dead.id).state is State.ARCHIVED)
    newer = client.enqueue("index", {"doc": "a", "revision": 2}, debounce_key="a")
    copy(page, shops[0], dead, '{"doc": "a", "revision": 1}')
    expect(page.locator("p.notice")).to_contain_text("The original is deleted.")
    assert inspector.find_task(newer.id).args["revision"] == 2
    copy_id = page.locator(".head .id").inner_text()
    wait_until(lambda: inspector.find_task(copy_id).result == 1)


def test_a_copy_whose_unique_lock_is_taken_changes_nothing(page, shops, client, inspector):
    holder = client.enqueue("sync", {"account": "acme"}, delay="1h")
    original = client.enqueue("sync", {"account": "acne"})
    wait_until(lambda: inspector.find_task(original.id).state is State.RETRY)
    copy(page, shops[1], original, '{"account": "acme"}')
    expect(page.locator("#error")).to_contain_text(f"task '{holder.id}' (scheduled) holds the unique lock")
    assert inspector.find_task(original.id).state is State.RETRY
    page.get_by_label("Arguments, as JSON").fill('{"account": "acne"}')  # the original's own lock
    press(page, "Enqueue")
    expect(page.locator("p.notice")).to_contain_text("The original is deleted.")


@pytest.mark.slow
def test_cured_retries_leave_the_overview_of_each_daemon(page, tab, shops, client, inspector):
    tasks = client.enqueue_many([("mail", {})] * 3)
    wait_until(lambda: all(inspector.find_task(task.id).message.retried == 3 for task in tasks))
    client.enqueue("report", queue="mail", task_id="busy")  # an empty queue would hide the row at once
    pages = [page, tab()]
    rows = [one.locator(".alerts li", has_text="smtp is down") for one in pages]
    for one, shop, row in zip(pages, shops, rows, strict=True):
        log_in(one, shop)
        expect(row).to_be_visible()
    press(page, "Run now…")
    press(page, "Run 3 retries")
    expect(page.locator(".job")).to_contain_text("3 tasks")
    page.mouse.move(0, 0)
    (shops[0].directory.parent / "mail").touch()
    for row in rows:
        expect(row).to_have_count(0, timeout=3 * LIMIT_MS)  # a slow examination is repeated less often
    client.cancel("busy")


def test_the_notice_about_a_rerun_stays_true_when_the_task_ends(page, shops, client):
    task = client.enqueue("report", delay="1h")
    log_in(page, shops[0], f"tasks/default/{task.id}")
    press(page, "Run now")
    expect(page.locator("p.notice")).to_be_visible()
    page.mouse.move(0, 0)
    (shops[0].directory.parent / task.id).touch()
    expect(page.locator(".head")).to_contain_text("Completed")
    expect(page.locator("p.notice")).to_have_text(f"Task {task.id} (report) was queued to run.")


def test_a_pause_of_no_time_is_refused_and_its_form_keeps_the_key(page, shops, inspector):
    key = '"><b>acme'
    log_in(page, shops[0], "queues/default")
    page.get_by_label("Key", exact=True).first.fill(key)
    for duration in ("0", "-5m"):
        page.get_by_label("Duration of the pause").fill(duration)
        press(page, "Pause key")
        expect(page.locator("#error")).to_contain_text(f"must be more than 0 (got '{duration}')")
        expect(page.get_by_label("Key", exact=True)).to_have_value(key)
        expect(page.get_by_label("Duration of the pause")).to_have_value(duration)
    page.get_by_label("Duration of the pause").fill("5m")
    press(page, "Pause key")
    expect(page.locator("p.notice")).to_contain_text(f"Key {key} is paused")
    refusal = shops[1].run_command("queue", "pause", "default", "--key", key, "--for", "0s")
    assert refusal.returncode != 0
    assert "must be more than 0" in refusal.stderr
    assert inspector.resume_key("default", key)


@pytest.mark.slow
def test_a_cancellation_by_force_names_the_tasks_of_celery_that_fail(
    tab, tmp_path, client_url, redis_url, namespace, inspector
):
    def project(name, **keys):
        (tmp_path / name).mkdir()
        options = {"redis_url": client_url, "backend_url": redis_url, "namespace": namespace, "workers": 1}
        return CeleryProject(tmp_path / name, worker_pool="threads", concurrency=3, **options, **keys)

    with project("worker", kill_grace="1s") as one, project("web", queues=["feeds"], http=CONSOLE) as web:
        stuck, lost, late = one.start().script(
            "found = [started(task.delay('never')).id for task in (hold, hold, hold_late)]"
        )
        wait_until(lambda: declared_kinds(inspector))
        inspector.cancel(stuck)
        page = tab()
        log_in(page, web.start(), f"tasks/celery/{stuck}")
        press(page, "Cancel by force…")
        warning = page.get_by_role("alert")
        expect(warning).to_contain_text(f"1 other task would fail with WorkerLostError: {lost} (shop.hold).")
        expect(warning).to_contain_text(f"1 other task would start again: {late} (shop.hold_late).")
        press(page, "Cancel this task")
        wait_until(lambda: inspector.find_task(lost).state is State.ARCHIVED)
        wait_until(lambda: one.ledger.starts()[late] == 2)
        assert one.ledger.starts()[lost] == 1

        other = one.script("found = started(hold.delay('never')).id")
        said = web.run_command("task", "cancel", late, "--force")
        assert said.returncode == 0
        assert f"would fail with WorkerLostError: {other} (shop.hold)." in said.stderr


@contextmanager
def proxy_to(daemon):
    """Yields the URL of a proxy that serves a daemon's console at its root, and below /tasks."""

    class Forwarder(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            with closing(HTTPConnection(address(daemon))) as connection:
                connection.request(self.command, self.path.removeprefix("/tasks"), body, dict(self.headers))
                answer = connection.getresponse()
                self.send_response_only(answer.status)
                for name, value in answer.getheaders():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(answer.read())

        do_GET = do_POST = forward  # noqa: N815 - http.server calls these names

    with ThreadingHTTPServer(("127.0.0.1", 0), Forwarder) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.02,)).start()
        try:
            yield f"http://127.0.0.1:{proxy.server_port}"
        finally:
            proxy.shutdown()


@pytest.mark.slow
def test_a_login_keeps_its_name_and_works_after_the_url_has_got_a_path(daemon, tab, tmp_path):
    def log_in_with(password):
        page.get_by_label("Password").fill(password)
        press(page, "Log in")

    (tmp_path / "key").touch(0o600)
    (tmp_path / "key").write_text("k" * 32)
    http = CONSOLE | {"users_file": "users", "session_key_file": str(tmp_path / "key")}
    one, page = daemon(http=http), tab(script=False, status=403)
    write_users(one.directory / "users", {"anna": User("anna", "operate", hash_password("correct horse"))})
    with proxy_to(one.start()) as url:
        page.goto(f"{url}/login")
        page.get_by_label("Name").fill("anna")
        log_in_with("wrong horse")
        expect(page.get_by_role("alert")).to_have_text("Wrong name or password.")
        expect(page.get_by_label("Name")).to_have_value("anna")
        assert "wrong horse" not in page.content()
        log_in_with("correct horse")
        expect(page.locator(".menu summary")).to_have_text("anna")

        assert one.stop() == 0
        one.write_config({"http": http | {"url": f"{url}/tasks"}})
        one.start()
        page.goto(f"{url}/tasks/")
        for _ in range(2):
            page.locator(".menu summary").click()
            press(page, "Log out")
            page.get_by_label("Name").fill("anna")
            log_in_with("correct horse")
            expect(page.locator(".menu summary")).to_have_text("anna")
