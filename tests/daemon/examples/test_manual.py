"""The examples in README and the manual do what the text says. (Whole applications: see frameworks/.)"""

import asyncio
import re
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
import yaml

import chronosd
from chronosd import Client, connect, hooks
from chronosd.config.load import load
from chronosd.handlers import kind as kinds
from chronosd.testing import (
    Postponed,
    RecordingClient,
    Rejected,
    Succeeded,
    assert_idempotent,
    run,
    run_async,
)
from tests.support.apps.application import run_pytest
from tests.support.apps.django_project import manage
from tests.support.daemons.daemon import Daemon
from tests.support.interfaces.terminal import Terminal
from tests.support.manual.documents import DOCUMENTS, SERVER, blocks, execute
from tests.support.waiting import LONG_S, wait_until

JOBS = """
async def welcome(task): return "welcome"
async def build(task): return {"month": task.args["month"], "lines": 3}
"""
FOR_KUBERNETES = {"spec", "triggers", "containers"}
TESTED_ELSEWHERE = {
    "README",
    "agents",
    "celery",
    "celery-porting",
    "celery-reference",
    "celery-settings",
    "django",
    "fastapi",
    "flask",
    "other-queues",
    "security",
    "streaming",
    "transactions",
    "tutorial",
    "workflows",
}
LOGGING_RECIPES = ("from masks import", "dictConfig")
"""These examples replace a process's logging set-up, so ``handlers/test_log_masks.py`` runs them."""
KINDS = {"email:welcome": "handlers:welcome", "report:build": "handlers:build"}


@dataclass
class Charge:
    account: str
    cents: int


@dataclass
class Report:
    month: str
    lines: int


class Pool:
    """What an application would open in its lifespan."""

    is_open = True

    async def fetch(self, _query: str) -> int:
        return 7

    async def close(self) -> None:
        self.is_open = False


class Answer(SimpleNamespace):
    """What an HTTP client would return."""

    def raise_for_status(self) -> None:
        if self.status >= 400:
            raise OSError(f"status {self.status}")


class SelfClosing(sqlite3.Connection):
    """An example's database lives as long as its names. An unclosed one warns."""

    def __del__(self) -> None:
        self.close()


def database() -> sqlite3.Connection:
    one = sqlite3.connect(":memory:", factory=SelfClosing, check_same_thread=False)
    one.execute("CREATE TABLE charges (task_id TEXT PRIMARY KEY)")
    one.execute("CREATE TABLE balances (account TEXT PRIMARY KEY, cents INTEGER)")
    one.execute("INSERT INTO balances VALUES ('ada', 100)")
    return one


async def open_pool() -> Pool:
    return Pool()


async def get(status: str) -> Answer:
    return Answer(status=int(status), text="hello")


@pytest.fixture(autouse=True)
def own_registrations(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The examples run as the module app.tasks, and their handlers and hooks do not outlive the test."""
    monkeypatch.setitem(sys.modules, "app.tasks", ModuleType("app.tasks"))
    monkeypatch.setattr("chronosd.headers._hooks", [])
    hooks_before = hooks.registered[:]
    declarations = kinds.declarations
    before, declarations[:] = declarations[:], []
    yield
    declarations[:] = before
    hooks.registered[:] = hooks_before


def run_page(page: str, client: Any, address: str = SERVER) -> dict[str, Any]:
    """Runs the examples of a page from top to bottom; returns everything that they define."""
    names: dict[str, Any] = {name: getattr(chronosd, name) for name in chronosd.__all__}
    names |= {"client": client, "names": ["ada", "bob"], "Report": Report, "Charge": Charge}
    names |= {"database": database(), "open_pool": open_pool, "get": get}
    names["__name__"] = "app.tasks"
    with connect(client or RecordingClient()):
        for source in blocks(page, "python"):
            if page == "runtime" and any(word in source for word in LOGGING_RECIPES):
                continue
            source = source.replace(
                'from_config("chronos.yaml")', f'from_config("chronos.yaml", timeout={LONG_S})'
            )
            execute(source.replace(SERVER, address), names)
    return names


@pytest.mark.parametrize("page", [name for name in DOCUMENTS if name not in TESTED_ELSEWHERE])
@pytest.mark.usefixtures("in_project")
def test_the_examples_of_a_page_run(
    page: str, daemon: Callable[..., Daemon], redis_url: str, namespace: str
) -> None:
    """Against a real server, and with a daemon where they wait for a result."""
    if not blocks(page, "python"):
        return
    if "client.result(" in DOCUMENTS[page] or "client.watch(" in DOCUMENTS[page]:
        daemon(handlers=JOBS, config={"handlers": KINDS}).start()
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        run_page(page, client, f'"{redis_url}", namespace="{namespace}"')


@pytest.mark.parametrize("page", DOCUMENTS)
def test_the_configurations_in_a_document_are_valid(
    page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDIS_URL", "redis://db/0")
    monkeypatch.setenv("ALERT_URL", "json://chat")
    for block in map(yaml.safe_load, blocks(page, "yaml")):
        if not block.keys() & FOR_KUBERNETES:
            file = tmp_path / "chronos.yaml"
            file.write_text(yaml.safe_dump({"queues": ["default"], "handlers": {"job": "jobs:run"}} | block))
            load(file)


@pytest.mark.fresh_interpreters
def test_the_project_in_readme_greets(daemon: Callable[..., Daemon]) -> None:
    """README's own files, its command and its program, in an empty directory."""
    one = daemon(env={"CHRONOSD_SERVER": None})  # the extra's server, also with --server
    (configuration,) = blocks("README", "yaml", "Your first task")
    tasks, program = blocks("README", "python", "Your first task")
    one.config_path.write_text(configuration)
    (one.directory / "tasks.py").write_text(tasks)
    one.start()
    assert one.run_command("enqueue", "greet", '{"name": "world"}').returncode == 0
    assert manage(one, "-c", program).stdout == "hello, bob\n"
    wait_until(lambda: "hello, world" in one.log_text(), what="what README says that the terminal says")
    assert one.stop() == 0


def test_the_routine_in_readme_reloads_and_reruns_the_task_of_a_killed_worker(
    daemon: Callable[..., Daemon],
) -> None:
    def shell(script: str) -> str:
        words = ["sh", "-ec", f'chronosd() {{ "$0" -m chronosd "$@"; }}\n{script}', sys.executable]
        return subprocess.check_output(
            words, cwd=one.directory, env=one.environment, text=True, timeout=LONG_S
        )

    def napping() -> list[str]:
        return re.findall(r"napping in worker (\d+)", one.log_text())

    one = daemon()
    one.config_path.write_text(
        blocks("README", "yaml", "Your first task")[0] + "shutdown_timeout: 0\nkill_grace: 100ms\n"
    )
    (one.directory / "tasks.py").write_text(blocks("README", "python", "Your first task")[0])
    one.start()
    (routine,) = (block for block in blocks("README", "sh") if "kill -HUP" in block)
    edit, status, hang_up, enqueue, kill = routine.rstrip().rsplit("\n", 4)
    shell(edit)
    assert str(one.pid) in shell(status).split()
    shell(hang_up.replace("DAEMON_PID", str(one.pid)))
    wait_until(lambda: one.log_records("reloaded"))
    one.wait_workers(3)
    shell(enqueue)
    (first,) = wait_until(napping)
    shell(kill.replace("WORKER_PID", first))
    wait_until(lambda: len(set(napping())) == 2)
    assert one.stop() == 0


@pytest.mark.parametrize("keyword", ["def", "async def"])
def test_a_breakpoint_in_a_handler_prompts_in_the_terminal_of_run(
    keyword: str, daemon: Callable[..., Daemon], client: Client
) -> None:
    source = f"{keyword} job(task):\n    number = 41\n    breakpoint()\n    return number\n"
    one = daemon(handlers=source, config={"handlers": {"job": "handlers:job"}})
    task = client.enqueue("job", retention="1h")
    with Terminal("run", env=one.environment, cwd=one.directory) as terminal:
        terminal.wait_for(lambda shown: "(Pdb)" in shown.text, 60)
        terminal.type("p f'<{number + 1}>'\n")
        terminal.wait_for(lambda shown: "<42>" in shown.text)
        terminal.type("continue\n")
        assert client.result(task, timeout=LONG_S) == 41
        assert one.run_command("stop", "--no-wait").returncode == 0
        assert terminal.wait(LONG_S) == 0


def test_an_idempotent_handler_charges_once() -> None:
    names = run_page("delivery", RecordingClient())
    for _ in range(2):
        assert run(names["charge"], Charge("ada", 30), id="one task") == Succeeded()
    assert names["database"].execute("SELECT cents FROM balances").fetchall() == [(70,)]


def test_the_handlers_of_the_manual_are_handlers_and_enqueue() -> None:
    client = RecordingClient()
    names = run_page("handlers", client)
    assert run(names["greet"], {"name": "ada"}) == Succeeded(b'"hello, ada"')
    assert run(names["send_receipt"].bind(1)) == Succeeded()
    assert_idempotent(names["pay_out"].bind(1))
    (task,) = client.enqueued
    assert (task.kind, task.queue, task.max_retry) == ("email:greeting", "mail", 5)


def test_the_lifespan_and_the_middleware_of_the_manual_work(capsys: pytest.CaptureFixture[str]) -> None:
    names = run_page("handlers", RecordingClient())

    async def live() -> tuple[Any, bool]:
        async with names["lifespan"]() as state:
            layers = [names["timed"], names["timed_sync"]]
            outcome = await run_async(
                names["count_orders"].bind(), middleware=layers, kind="count", state=state
            )
            return outcome, state["pool"].is_open

    assert asyncio.run(live()) == (Succeeded(b"7"), True)
    assert capsys.readouterr().out.startswith("count ")


def test_the_handler_in_retries_ends_as_its_comments_say() -> None:
    names: dict[str, Any] = {"get": get, "__name__": "app.tasks"}
    execute(blocks("retries", "python")[0], names)
    fetch = names["fetch"]
    assert run(fetch.bind("200")) == Succeeded(b'"hello"')
    assert run(fetch.bind("404")) == Rejected("there is no such page")
    assert run(fetch.bind("202")) == Postponed(600.0, False, "not ready")
    assert "status 500" in run(fetch.bind("500")).error  # type: ignore[union-attr]


def test_the_functions_of_the_manual_have_results() -> None:
    with connect(RecordingClient(inline=True)) as client:
        names = run_page("functions", client)
        assert names["welcome_now"](7) == names["poll"](client.enqueued[0].id)["result"] == "welcomed 7 in en"
    assert f"`{client.enqueued[0].payload.decode()}`" in DOCUMENTS["functions"]
    assert {type(one.outcome) for one in client.enqueued} == {Succeeded}


def test_the_tests_in_the_manual_pass(tmp_path: Path) -> None:
    files = {
        "pytest.ini": "".join(blocks("testing", "ini")),
        "test_page.py": "\n".join(blocks("testing", "python")),
        "chronos.yaml": "queues: [default]\nhandlers: [test_page]",
    }
    assert "9 passed" in run_pytest(tmp_path, files)


def test_the_handler_in_steps_calls_each_step_once() -> None:
    calls: list[Any] = []

    async def call(*args: Any) -> str:
        calls.append(args)
        return f"call {len(calls)}"

    names = dict.fromkeys(("charge_card", "ship", "send_mail"), call) | {"__name__": "app.tasks"}
    for source in blocks("steps", "python"):
        if "client." not in source:
            execute(source, names)
    names["test_nothing_is_charged_again"]()
    assert calls == [(7,)]
    calls.clear()
    with pytest.raises(AssertionError, match="step 'mail' is called with"):
        names["test_an_order_survives_a_killed_worker"]()  # the numbers of calls go on


def test_the_trace_in_steps_is_that_of_a_worker(redis_url: str, namespace: str) -> None:
    calls: list[tuple[str, int]] = []

    async def call(step: str, *_args: Any) -> None:
        calls.append((step, chronosd.current_task().attempt))
        if calls[-1] == ("ship", 1):
            raise OSError("the carrier is down")

    steps = {"charge_card": "charge", "ship": "ship", "send_mail": "mail"}
    names: dict[str, Any] = {name: partial(call, step) for name, step in steps.items()}
    names["__name__"] = "app.tasks"
    execute(blocks("steps", "python")[0].replace('"2d"', '"1s"'), names)
    with chronosd.Worker([names["fulfil"]], redis=redis_url, namespace=namespace, retry={"base": "10ms"}):
        names["fulfil"].using(retention="1h").enqueue(7).result(timeout=LONG_S)
    rows = re.findall(r'^\| `"(\w+)"` \|(.*)\|$', DOCUMENTS["steps"], re.MULTILINE)
    cells = [(step, attempt, cell) for step, row in rows for attempt, cell in enumerate(row.split("|"), 1)]
    assert calls == [(step, attempt) for step, attempt, cell in cells if "called" in cell]


def test_the_workflows_in_the_manual_come_to_their_ends() -> None:
    client = RecordingClient(inline=True, raise_errors=True)
    names: dict[str, Any] = {"client": client}
    for block in blocks("workflows", "python"):
        execute(block, names)
    assert client.result(names["task"]) == "refunded"
    assert client.result(client.enqueue(names["build"].bind(3))) == names["text"] == "30 lines"
    assert names["found"].state == "finished"
    assert client.result(names["chat"]) == ["hello"]
    assert client.result(client.enqueue(names["review"].bind(7))) == "70 lines"
