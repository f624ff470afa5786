"""The buttons in a row of errors, in the consoles of two daemons, on each kind of server."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from chronosd import Client, Inspector
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.browser import Tab, expect, log_in
from tests.support.servers.cluster import Cluster
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.slow]

HANDLERS = """
    from chronosd import Task

    async def fail(task: Task[dict]) -> None:
        with open(task.args["runs"], "a") as runs:
            runs.write(task.id + "\\n")
        raise RuntimeError("gateway error: " + task.args["why"])
"""
CONFIG = {
    "queues": ["default", "other"],
    "handlers": dict.fromkeys(["charge", "refund", "order"], "handlers:fail"),
    "http": {"listen": "127.0.0.1:0", "console": True},
}


@pytest.fixture
def client_url(request: pytest.FixtureRequest, redis_url: str, tmp_path: Path) -> Iterator[str]:
    servers = {"sentinel": Sentinels, "cluster": Cluster}
    if (make := servers.get(getattr(request, "param", ""))) is None:
        yield redis_url
        return
    with make(tmp_path) as server:
        yield server.url


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    """A file with a line for each attempt: the task's id."""
    return tmp_path / "runs"


def dead_letters(inspector: Inspector) -> set[str]:
    pages = (inspector.list_tasks(queue, "archived", "", 100) for queue in CONFIG["queues"])
    return {task.id for page in pages for task in page.tasks}


@pytest.mark.parametrize("client_url", ["one server", "sentinel", "cluster"], indirect=True)
def test_a_row_runs_and_deletes_only_its_own_tasks(
    daemon: Callable[..., Daemon], client_url: str, client: Client, inspector: Inspector, tab: Tab, runs: Path
) -> None:
    def enqueue(kind: str, task_id: str, queue: str, why: str) -> str:
        client.enqueue(kind, {"why": why, "runs": str(runs)}, task_id=task_id, queue=queue, max_retry=0)
        return task_id

    places = [("charge", "default"), ("refund", "other")] * 18
    outage = [
        enqueue(kind, f"o{n}", queue, f"10.0.0.{n} req-{n:03}") for n, (kind, queue) in enumerate(places)
    ]
    declined = [enqueue("order", f"d{n}", "default", "card declined") for n in range(24)]
    first, second = (daemon(handlers=HANDLERS, config=CONFIG, redis_url=client_url).start() for _ in range(2))
    wait_until(lambda: len(dead_letters(inspector)) == 60, what="all tasks failed")

    page = tab()
    log_in(page, first)
    row = page.locator(".alerts li", has_text="36 dead letters")
    row.get_by_role("button", name="Run all…").click()
    page.get_by_role("button", name="Run 36 dead letters").click()
    wait_until(lambda: len(runs.read_text().split()) >= 96, what="the tasks ran again")
    wait_until(lambda: len(dead_letters(inspector)) == 60, what="they failed again")

    page = tab()
    log_in(page, second, "dead")
    expect(page.locator(".letter summary > b")).to_have_text(["36", "24"])
    page.locator(".letter").first.get_by_role("button", name="Delete").click()
    page.get_by_role("button", name="Delete 36 dead letters").click()
    expect(page.locator(".letter summary > b")).to_have_text(["24"])
    assert dead_letters(inspector) == set(declined)
    assert sorted(runs.read_text().split()) == sorted(outage * 2 + declined)


@pytest.mark.parametrize(("tasks", "button"), [(1, "Run again"), (3, "Try one")])
def test_an_older_page_does_not_run_a_dead_letter_that_has_run_since(
    daemon: Callable[..., Daemon],
    client: Client,
    inspector: Inspector,
    tab: Tab,
    runs: Path,
    tasks: int,
    button: str,
) -> None:
    for _ in range(tasks):
        client.enqueue("refund", {"why": "down", "runs": str(runs)}, max_retry=0)
    running = daemon(handlers=HANDLERS, config=CONFIG).start()
    wait_until(lambda: len(dead_letters(inspector)) == tasks, what="all tasks failed")
    page, older = tab(script=False), tab(script=False)
    for each in (page, older):
        log_in(each, running, "dead")
        wait_until(lambda each=each: each.reload() and each.locator(".letter").count(), what="the row")

    page.get_by_role("button", name=button).click()
    wait_until(lambda: len(runs.read_text().split()) > tasks, what="the task ran again")
    wait_until(lambda: len(dead_letters(inspector)) == tasks, what="it failed again")
    older.get_by_role("button", name=button).click()
    expect(older.locator(".notice")).to_contain_text("has changed since the page was shown")
    assert len(runs.read_text().split()) == tasks + 1
