"""``chronosd actions``: what operators do is written down, by the commands and by `Inspector`."""

import json
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from chronosd import Inspector
from chronosd.broker.admin.action_log import Action
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.finish import Archived
from chronosd.broker.tasks.schedule import enqueue_now, schedules_of
from chronosd.cli.main import main
from chronosd.config.load import load
from chronosd.errors import TaskIdConflict
from chronosd.supervisor.maintenance.action_log import ActionLog
from tests.support.queues.bench import Bench


def die(bench: Bench, *ids: str, **changes: Any) -> None:
    bench.group()
    bench.add(*ids, **changes)
    made = [
        Archived(run.entry, run.task_id, bench.message(run.task_id, **changes))
        for run in bench.fetch(count=500)
    ]
    bench.run(finish.archive(bench.queue, made))


@pytest.fixture
def config(bench: Bench, bench_url: str, tmp_path: Path) -> Path:
    path = tmp_path / "chronos.yaml"
    path.write_text(
        f"namespace: {bench.namespace.prefix}\nredis: {bench_url}\nqueues: [q]\n"
        "handlers: {report: tests.support.apps.jobs:noop}\n"
        "schedules: {nightly: {cron: '0 3 * * *', kind: report, queue: q, args: {month: 2}}}\n"
    )
    return path


Call = Callable[..., str]


@pytest.fixture
def call(bench: Bench, config: Path, capsys: pytest.CaptureFixture[str]) -> Call:
    """A command that succeeds; returns what it prints."""
    bench.run(register_queues(bench.namespace, ["q"]))

    def call(*words: str) -> str:
        code = main([*words, "-c", str(config)])
        said = capsys.readouterr()
        assert code == 0, said.err
        return said.out

    return call


def test_every_command_that_changes_tasks_or_queues_is_logged_once(
    bench: Bench, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "anna")
    die(bench, *(f"a{number}" for number in range(450)), kind="mail:send")
    die(bench, "b", "c", kind="report")
    bench.add("d", "e")
    call("queue", "pause", "q")
    call("queue", "resume", "q")
    call("task", "run", "b")
    call("task", "run-all", "q", "--kind", "mail:send")
    call("task", "cancel", "d")
    call("task", "rm", "c", "--yes")
    call("queue", "purge", "q", "--yes")
    found = json.loads(call("actions", "--json"))
    assert [(one["action"], one["kind"], one["task"], one["count"]) for one in reversed(found)] == [
        ("queue pause", "", "", 1),
        ("queue resume", "", "", 1),
        ("task run", "", "b", 1),
        ("task run-all", "mail:send", "", 450),
        ("task cancel", "", "d", 1),
        ("task rm", "", "c", 1),
        ("queue purge", "", "", 452),
    ]
    assert {(one["user"].partition("@")[0], one["source"], one["queue"]) for one in found} == {
        ("anna", "cli", "q")
    }
    header, newest, *_ = call("actions").splitlines()
    assert header.split() == ["TIME", "USER", "FROM", "ACTION", "QUEUE", "COUNT", "KIND", "TASK", "DETAILS"]
    assert "queue purge" in newest


def test_what_changes_nothing_is_not_logged(bench: Bench, call: Call, inspector: Inspector) -> None:
    die(bench, "a")
    call("task", "run-all", "q", "--dry-run")
    call("task", "run-all", "q", "--kind", "other")
    call("queue", "resume", "q")
    call("queue", "purge", "q", "--yes")
    call("enqueue", "report", "{}", "-q", "q", "--id", "b")
    call("task", "run", "b")
    assert inspector.actions() == ()


def test_a_program_can_say_for_whom_it_acts(inspector: Inspector) -> None:
    inspector.as_user("anna@10.0.0.7", "console").pause("q")
    inspector.resume("q")
    mine, hers = inspector.actions()
    assert (hers.user, hers.source, mine.source) == ("anna@10.0.0.7", "console", "python")
    assert mine.user.count("@") == 1
    assert mine.at == pytest.approx(inspector.server_time(), abs=60)


def test_what_was_done_before_an_error_is_logged(bench: Bench, inspector: Inspector) -> None:
    die(bench, *(f"a{number}" for number in range(300)))

    def interrupt(page: Any) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        inspector.run_all("q", on_page=interrupt)
    assert [(one.action, one.count) for one in inspector.actions()] == [("task run-all", 200)]


def test_an_action_succeeds_even_if_it_cannot_be_logged(bench: Bench, inspector: Inspector) -> None:
    bench.redis.set(bench.namespace.actions, "of another type")
    assert inspector.pause("q")
    assert inspector.paused_queues() == ("q",)
    assert "wrong-type" in {finding.code for finding in inspector.examine().findings}


def test_only_the_newest_thousand_or_so_are_kept(bench: Bench, inspector: Inspector) -> None:
    for _ in range(700):
        inspector.pause("q")
        inspector.resume("q")
    assert 1000 <= bench.redis.xlen(bench.namespace.actions) <= 1200  # type: ignore[operator] # synchronous
    assert len(inspector.actions(3)) == 3


# -- schedules -----------------------------------------------------------------------------------------------


def test_a_schedule_is_run_now_as_it_would_be_at_its_time(bench: Bench, call: Call, config: Path) -> None:
    (schedule,) = schedules_of(load(config))
    said = json.loads(call("schedule", "run", "nightly", "--json"))
    assert said["id"].startswith(f"{schedule.id}:now:")
    assert bench.look().waiting == [said["id"]]
    message = bench.stored(said["id"])
    assert (message.kind, message.queue, message.payload, message.max_retry) == (
        "report",
        "q",
        b'{"month":2}',
        25,
    )
    (action,) = json.loads(call("actions", "--json"))
    assert (action["action"], action["kind"], action["task"]) == ("schedule run", "report", said["id"])


def test_a_schedule_that_is_run_twice_in_a_second_is_run_once(bench: Bench, config: Path) -> None:
    (schedule,) = schedules_of(load(config))

    def run_at(now: float) -> Any:
        steps = enqueue_now(bench.namespace, schedule)
        next(steps)
        try:
            commands = steps.send([now])
            while True:
                commands = steps.send(bench.runner.run_many(commands))
        except StopIteration as end:
            return end.value

    assert run_at(7.1).endswith(":now:7")
    with pytest.raises(TaskIdConflict, match="schedule nightly was already run in this second"):
        run_at(7.9)
    assert run_at(8.0).endswith(":now:8")
    assert len(bench.look().waiting) == 2


def test_a_schedule_that_is_not_in_the_file_is_refused(
    call: Call, config: Path, bench_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["schedule", "run", "nightli", "-c", str(config)]) == 1
    assert "no schedule 'nightli' in chronos.yaml (did you mean 'nightly'?)" in capsys.readouterr().err
    assert main(["schedule", "run", "nightly", "--redis", bench_url]) == 2
    assert "pass -c FILE" in capsys.readouterr().err


def test_a_daemons_action_has_one_row_with_its_outcome_and_the_time_of_its_request(
    bench, inspector, monkeypatch
):
    log, monotonic = ActionLog(bench.namespace, "web1"), time.monotonic
    with monkeypatch.context() as earlier:
        earlier.setattr(time, "monotonic", lambda: monotonic() - 3600)
        log_outcome = log.add(Action("restart", "", detail="begun"))
    inspector.pause("q")
    for detail in ("begun", "failed"):
        bench.runner.drive(log.run_once())
        pause, restart = inspector.actions(2)
        assert (pause.action, restart.detail) == ("queue pause", detail)
        assert pause.at - restart.at == pytest.approx(3600, abs=60)
        log_outcome("failed")
