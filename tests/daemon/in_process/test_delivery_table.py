"""The promises of delivery.md and retries.md, on a daemon, a `Worker` and the inline client.

A row is a scenario and what it observes. A form that is meant to differ has a `Differs` in that row, with the
reason. All rows of a form share one daemon, program or client, except those that end a process.
"""

import re
import signal
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chronosd import Chain, ChronosError, Client, Group, Inspector, State
from chronosd.testing import RecordingClient
from tests.support.apps.delivery_jobs import RUNS
from tests.support.daemons.daemon import Daemon
from tests.support.processes import OF_THE_SESSION, paused
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

FORMS = ("daemon", "worker", "inline")
CONFIG = {
    "handlers": ["tests.support.apps.delivery_jobs"],
    "queues": {"default": {}, "serial": {"max_in_flight": 1}},
    "declarations": False,  # or the client would reject wrong arguments
    "retry": {"base": "10ms", "cap": "10ms"},
    "on_dead_letter": {"kind": "delivery:alert"},
    "janitor": {"interval": 0.1},
    "kill_grace": 1,
}
LEASES = {"recover_min_idle": 0.6, "heartbeat_interval": 0.1, "recover_interval": 0.05}


@dataclass
class Form:
    """A way to run tasks. The inline client has neither a process nor an inspector."""

    name: str
    client: Client
    runs_file: Path
    process: Daemon | None = None
    inspector: Inspector | None = None
    restarts: bool = False
    """Whether to start the program again after its death, as a service manager would."""

    def enqueue(self, how: Any, kind: str = "act", **options: Any) -> str:
        args = how if isinstance(how, dict) else {"how": how}
        return self.client.enqueue(f"delivery:{kind}", args, **{"retention": "1h", **options}).id

    def runs(self) -> list[str]:
        return self.runs_file.read_text().splitlines()

    def settled(self, task_id: str) -> tuple[str | None, int, Any]:
        """Once a task has ended or waits for long: its state, its number of runs, and its error or result."""

        def status_at_rest():
            if self.restarts and self.process.returncode is not None:
                self.process.start(wait=False)
            status = self.client.status(task_id)
            is_backing_off = status.state is State.RETRY and re.search("Error|worker", status.error or "")
            return not (is_backing_off or status.state in (State.PENDING, State.ACTIVE)) and status

        status = wait_until(status_at_rest)
        return status.state and status.state.label, self.runs().count(task_id), status.error or status.result


@pytest.fixture(scope="module")
def forms(server, tmp_path_factory) -> Iterator[Callable[[str], Form]]:
    """Starts each form at its first use."""
    started: dict[str, Form] = {}

    def form_named(name: str) -> Form:
        if name not in started:
            started[name] = start(name, stack, tmp_path_factory.mktemp(name), server.url)
        return started[name]

    with ExitStack() as stack:
        yield form_named


def start(name: str, stack: ExitStack, directory: Path, url: str, **keys: Any) -> Form:
    runs_file, namespace = directory / "runs", f"t{uuid.uuid4().hex}"
    runs_file.touch()
    program = ("tests.support.daemons.worker_host",) if name == "worker" else ("chronosd", "run")
    given = {"config": CONFIG | keys, "env": {RUNS: str(runs_file)}, "program": program}
    process = stack.enter_context(Daemon(directory, redis_url=url, namespace=namespace, **given))
    if name == "inline":
        stack.enter_context(pytest.MonkeyPatch.context()).setenv(RUNS, str(runs_file))
        client = RecordingClient.from_config(process.config_path, inline=True)
        return Form(name, stack.enter_context(client), runs_file)
    OF_THE_SESSION.add(process.start().pid)
    stack.callback(OF_THE_SESSION.discard, process.pid)
    client = stack.enter_context(Client.from_config(process.config_path, timeout=LONG_S))
    return Form(name, client, runs_file, process, Inspector.sharing(client))


# -- scenarios ----------------------------------------------------------------------------------------

Scenario = Callable[[Form], Any]


def answer(call: Callable[[], Any]) -> Any:
    """What a call returns, or the name of its error."""
    try:
        return call()
    except (ChronosError, LookupError) as error:
        return type(error).__name__


def task(how: Any, kind: str = "act", **options: Any) -> Scenario:
    return lambda form: form.settled(form.enqueue(how, kind, **options))


def state(how: Any, kind: str = "act", **options: Any) -> Scenario:
    """`task` without the error's text."""
    return lambda form: answer(lambda: task(how, kind, **options)(form)[:2])


def after(how: str, then: Callable[[Form, str], Any], **options: Any) -> Scenario:
    def scenario(form: Form) -> Any:
        form.settled(task_id := form.enqueue(how, **options))
        return answer(lambda: then(form, task_id))

    return scenario


def result(form: Form, task_id: str) -> Any:
    return form.client.result(task_id, timeout=0)


def progress(form: Form, task_id: str) -> Any:
    return form.client.status(task_id).progress.text, next(form.client.watch(task_id))[1].done


def cancel(form: Form, task_id: str) -> Any:
    return form.client.cancel(task_id).name, form.settled(task_id)[0]


def reuse_id(form: Form, task_id: str) -> Any:
    return form.settled(form.enqueue("return", task_id=task_id))[0]


def attempts(form: Form, task_id: str) -> Any:
    return [attempt.outcome for attempt in form.inspector.show_task("default", task_id).attempts]


def rerun(form: Form, task_id: str) -> Any:
    form.inspector.run_tasks("default", [task_id])
    return form.settled(task_id)[1]


def alerted(form: Form, task_id: str) -> Any:
    def has_alert() -> bool:
        return f"alert {task_id} never" in form.runs()

    return wait_until(has_alert) if form.process else has_alert()


def deleted(form: Form, task_id: str) -> Any:
    return wait_until(lambda: form.client.status(task_id).state is None)


def duplicate(how: str) -> Scenario:
    def scenario(form: Form) -> Any:
        args = {"how": how, "token": uuid.uuid4().hex}
        form.settled(form.enqueue(args, unique="1h"))
        return answer(lambda: form.enqueue(args, unique="1h") and "accepted")

    return scenario


def workflow(how: str, *, is_group: bool) -> Scenario:
    """The state of a workflow that begins with such a task, and how often its last task ran."""

    def scenario(form: Form) -> Any:
        first, last = ("delivery:act", {"how": how}), ("delivery:act", {"how": "return"})
        if is_group:
            root = form.client.enqueue_group(
                Group().add(*first).on_complete(*last, retention="1h", allow_failures=True)
            ).id
        else:
            root = form.client.enqueue_chain(Chain().then(*first).then(*last, retention="1h")).id
        first_id, last_id = (f"{root}:m0", f"{root}:cb") if is_group else (f"{root}:0", f"{root}:1")
        if form.settled(first_id)[0] != "retry":
            wait_until(lambda: form.client.workflow(root).state != "running")
        return form.client.workflow(root).state, form.runs().count(last_id)

    return scenario


def order(form: Form) -> Any:
    ids = [form.enqueue("return", queue="serial") for _ in range(5)]
    form.settled(ids[-1])
    return [ids.index(run) for run in form.runs() if run in ids]


def timeout(form: Form) -> Any:
    return task({"seconds": LONG_S if form.process else 0.2}, "slow", max_retry=1)(form)


def crash(kind: str, **options: Any) -> Scenario:
    """A task that kills its process, in a backlog of harmless tasks: its end, and their states."""

    def scenario(form: Form) -> Any:
        hows = ["return", "return", "crash", "return", "return"]
        tasks = [(f"delivery:{kind}", {"how": how}, {"retention": "1h", **options}) for how in hows]
        ends = [form.settled(task.id) for task in form.client.enqueue_many(tasks)]
        label, runs, error = ends.pop(2)
        return label, runs, "before starting" in error, {end[0] for end in ends}

    return scenario


def interrupted(signum: int, **options: Any) -> Scenario:
    """A running task whose program gets a signal, and is started again."""

    def scenario(form: Form) -> Any:
        released = form.runs_file.with_name("released")
        task_id = form.enqueue({"token": str(released)}, "wait", **options)
        wait_until(lambda: task_id in form.runs())
        form.process.kill() if signum == signal.SIGKILL else form.process.stop(signum)
        released.touch()
        return form.settled(task_id)[:2]

    return scenario


def held(kind: str) -> Scenario:
    """A handler that blocks its thread for two leases."""

    def scenario(form: Form) -> Any:
        released = form.runs_file.with_name("released")
        task_id = form.enqueue({"how": "hold", "token": str(released)}, kind, max_retry=0)
        wait_until(lambda: task_id in form.runs())
        if (form.name, kind) != ("daemon", "stuck"):  # which ends without help
            time.sleep(2 * LEASES["recover_min_idle"])  # the fault
            released.touch()
        return form.settled(task_id)[:2]

    return scenario


def outage(form: Form) -> Any:
    """A task that ends while its worker cannot reach Redis."""
    released = form.runs_file.with_name("released")
    task_id = form.enqueue({"token": str(released)}, "wait", max_retry=0)
    wait_until(lambda: task_id in form.runs())
    with connect(form.process.redis_url) as redis, paused(redis.info()["process_id"]):
        released.touch()
        time.sleep(2 * LEASES["recover_min_idle"])  # the fault
    return form.settled(task_id)[:2]


# -- the table ----------------------------------------------------------------------------------------


class Differs(NamedTuple):
    """What a form observes instead, and why."""

    observed: Any
    reason: str


NO_SERVER = Differs(NotImplemented, "leases, the janitor and `Inspector` need a server")
NOT_APPLIED = "timeouts, limits, schedules and `on_dead_letter` do not apply"


def no_retry(*error: str) -> Differs:
    return Differs(("archived", 1, *error), "an exception archives the task, as if it had no retries")


class Row(NamedTuple):
    scenario: Scenario
    observed: Any
    inline: Differs | None = None
    worker: Differs | None = None
    own_process: dict[str, Any] | None = None
    """The keys of a process that only this row uses."""


def fault(scenario: Scenario, observed: Any, worker: Differs | None = None, **keys: Any) -> Row:
    return Row(scenario, observed, NO_SERVER, worker, LEASES | keys)


PAST = datetime(2020, 1, 1, tzinfo=UTC)
TABLE = {
    "a result is kept": Row(task("return"), ("completed", 1, 1)),
    "a success without retention is deleted": Row(state("return", retention=0), (None, 1)),
    "a result is deleted after its retention": Row(after("return", deleted, retention=1), True, NO_SERVER),
    "a result must be JSON": Row(state("return an object"), ("archived", 1)),
    "an unused result need not be JSON": Row(state("return an object", retention=0), (None, 1)),
    "a running task is active": Row(task("look"), ("completed", 1, "active")),
    "tasks start in order": Row(order, [0, 1, 2, 3, 4]),
    "a delayed task waits": Row(
        state("return", delay="2h"), ("scheduled", 0), Differs(("completed", 1), "even if it has a delay")
    ),
    # exceptions
    "a retry has the same id": Row(task("raise once"), ("completed", 2, 2), no_retry("OSError: once")),
    "max_retry limits the retries": Row(state("raise", max_retry=2), ("archived", 3), no_retry()),
    "a dead letter has its error": Row(task("raise", max_retry=0), ("archived", 1, "ValueError: no")),
    "SystemExit fails one task": Row(
        task("exit", "act_async", max_retry=0), ("archived", 1, "SystemExit: 3")
    ),
    "SkipRetry archives": Row(task("skip"), ("archived", 1, "never")),
    "retry_on archives other exceptions": Row(state("raise", "choosy"), ("archived", 1)),
    "retry_on looks into groups": Row(state("raise a group once", "choosy"), ("completed", 2), no_retry()),
    "a timeout is retried": Row(
        timeout,
        ("archived", 2, "TimeoutError: timed out after 100ms"),
        Differs(("completed", 1, None), NOT_APPLIED),
    ),
    "discard deletes a failure": Row(state("skip", discard=True), (None, 1)),
    "a discarded task has no result": Row(after("skip", result, discard=True), "TaskNotFound"),
    "the result of a dead letter is its error": Row(after("skip", result), "TaskFailed"),
    # waiting
    "RetryIn waits": Row(task("retry in"), ("retry", 1, "later")),
    "RetryIn ignores retry_on": Row(state("retry in", "choosy"), ("retry", 1)),
    "RetryIn uses up a retry": Row(task("retry in", max_retry=0), ("archived", 1, "later")),
    "RetryIn without charge does not": Row(state("postpone", max_retry=0), ("retry", 1)),
    "a sleep does not": Row(task("sleep", max_retry=0), ("retry", 1, None)),
    **{
        f"{how}: {promise}": row
        for how in ("retry in", "sleep")
        for promise, row in {
            "no result yet": Row(after(how, result), "ResultTimeout"),
            "keeps its id": Row(after(how, reuse_id), "TaskIdConflict"),
            "keeps its lock": Row(duplicate(how), "DuplicateTask"),
            "keeps its progress": Row(after(how, progress), ("half", 1)),
            "can be cancelled": Row(after(how, cancel), ("REMOVED", "archived" if how == "sleep" else None)),
            "its chain waits": Row(workflow(how, is_group=False), ("running", 0)),
            "its group waits": Row(workflow(how, is_group=True), ("running", 0)),
        }.items()
    },
    **{
        f"{how}: {promise}": row
        for how, end, chain in (
            ("return", "completed", ("finished", 1)),
            ("skip", "archived", ("blocked", 0)),
        )
        for promise, row in {
            "frees its id": Row(after(how, reuse_id), "completed"),
            "frees its lock": Row(duplicate(how), "accepted"),
            "keeps its progress": Row(after(how, progress), ("half", 1)),
            "cannot be cancelled": Row(after(how, cancel), ("ENDED", end)),
            "decides its chain": Row(workflow(how, is_group=False), chain),
            "reports to its group": Row(workflow(how, is_group=True), ("finished", 1)),
        }.items()
    },
    # other causes of dead letters
    "an unknown argument waits for newer code": Row(state({"how": "", "new": 1}, max_retry=0), ("retry", 0)),
    "an unknown kind waits for newer code": Row(
        state({}, "unknown", max_retry=0), ("retry", 0), Differs("LookupError", "raises `LookupError`")
    ),
    "an argument of the wrong type archives": Row(state({"how": 1}), ("archived", 0)),
    "an expired task does not start": Row(task("return", expires=PAST), ("archived", 0, "expired")),
    "discard deletes an expired task": Row(state("return", expires=PAST, discard=True), (None, 0)),
    "a task expires before a late retry": Row(task("retry in", expires="1h"), ("archived", 1, "expired")),
    "a sleeping task does not expire": Row(state("sleep", expires="1h"), ("retry", 1)),
    "a cancelled run is not retried": Row(task("cancel itself"), ("archived", 1, "cancelled")),
    "a deleted task cannot be cancelled": Row(
        after("return", cancel, retention=0), "TaskNotFound", Differs(("ENDED", None), "it returns `ENDED`")
    ),
    "on_dead_letter is enqueued": Row(after("skip", alerted), True, Differs(False, NOT_APPLIED)),
    "ten attempts are listed": Row(after("raise", attempts, max_retry=11), ["failed"] * 10, NO_SERVER),
    "a rerun has all its retries": Row(after("raise", rerun, max_retry=1), 4, NO_SERVER),
    # faults
    "a crash without retries is final": fault(
        crash("act", max_retry=0), ("archived", 1, False, {"completed"}), concurrency=1
    ),
    "a crash spares unstarted tasks": fault(
        crash("act_async", max_retry=0), ("archived", 1, False, {"completed"})
    ),
    "max_crashes archives": fault(crash("act_async"), ("archived", 3, False, {"completed"})),
    "a crash ignores retry_on": fault(
        crash("choosy", max_retry=1), ("archived", 2, False, {"completed"}), concurrency=1
    ),
    "a killed task is retried": fault(interrupted(signal.SIGKILL), ("completed", 2)),
    "a kill uses up a retry": fault(interrupted(signal.SIGKILL, max_retry=0), ("archived", 1)),
    "a stop does not": fault(
        interrupted(signal.SIGTERM, max_retry=0), ("completed", 2), shutdown_timeout=0.1
    ),
    "a blocked event loop keeps its lease": fault(held("act_async"), ("completed", 1)),
    "a stuck handler is ended": fault(
        held("stuck"), ("archived", 1), Differs(("completed", 1), "keeps its slot and lease until it returns")
    ),
    "a result outlasts an outage": fault(outage, ("completed", 1)),
}


@pytest.mark.parametrize(
    ("name", "promise"),
    [
        (name, promise)
        for name in FORMS
        for promise, row in TABLE.items()
        if getattr(row, name, None) is not NO_SERVER
    ],
)
def test_each_form_keeps_the_promise_or_differs_as_intended(forms, name, promise, request):
    row = TABLE[promise]
    differs = getattr(row, name, None)
    with ExitStack() as stack:
        if row.own_process:
            directory, url = map(request.getfixturevalue, ("tmp_path", "redis_url"))
            form = replace(start(name, stack, directory, url, **row.own_process), restarts=True)
        else:
            form = forms(name)
        assert row.scenario(form) == (differs or row).observed
