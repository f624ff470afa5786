"""A row's command or button affects exactly the tasks that the row counts, wherever errors are listed."""

import json
import re
import shlex
from collections.abc import Callable, Mapping

import pytest

from chronosd import Inspector
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.cli.main import main
from chronosd.errors import InvalidTask
from chronosd.inspector.doctor.finding import problems
from chronosd.inspector.selection import Selection
from chronosd.task import State, state_named
from chronosd.web.console.attention import items
from chronosd.web.console.dead_letters import read_dead_letters
from tests.support.queues.bench import Bench, Bencher

OUTAGE = {f"outage{number}" for number in range(36)}
DECLINED = {f"declined{number}" for number in range(24)}

Call = Callable[..., str]


def fail(bench: Bench, kind: str, errors: Mapping[str, str], state: State = State.ARCHIVED) -> None:
    """Makes tasks dead letters, or retries that have failed three times."""
    bench.run(register_queues(bench.namespace, [bench.queue.name]))
    bench.group()
    bench.add(*errors, kind=kind)
    failed = [
        (
            run.entry,
            run.task_id,
            bench.message(run.task_id, kind=kind, last_err=errors[run.task_id], retried=3),
        )
        for run in bench.fetch(count=500)
    ]
    if state is State.ARCHIVED:
        bench.run(finish.archive(bench.queue, [Archived(*task) for task in failed]))
    else:
        bench.run(finish.retry(bench.queue, [Retried(*task, 3600) for task in failed]))


@pytest.fixture(params=["an outage with ids", "an outage in words"])
def mixed(request: pytest.FixtureRequest, bench: Bench) -> None:
    """Archives the tasks `OUTAGE` and `DECLINED`, whose errors are nearly alike."""
    if request.param == "an outage with ids":
        for kind, numbers in (("charge", range(18)), ("refund", range(18, 36))):
            fail(
                bench,
                kind,
                {f"outage{n}": f"RuntimeError: gateway error: 10.0.0.{n} req-{n:03}" for n in numbers},
            )
        fail(bench, "order", dict.fromkeys(DECLINED, "RuntimeError: gateway error: card declined"))
    else:
        for ids, why in ((OUTAGE, "service unavailable"), (DECLINED, "card declined")):
            fail(bench, "charge", dict.fromkeys(ids, f"RuntimeError: payment gateway error: {why}"))


@pytest.fixture
def call(bench: Bench, bench_url: str, capsys: pytest.CaptureFixture[str]) -> Call:
    """Runs a command on the test's server, and returns all its output."""

    def run(line: str, codes: tuple[int, ...] = (0,)) -> str:
        server = ["--redis", bench_url, "--namespace", bench.namespace.prefix]
        code = main([*shlex.split(line.removeprefix("chronosd ")), *server])
        printed = capsys.readouterr()
        assert code in codes, printed.err
        return printed.out + printed.err

    return run


def ids_in(inspector: Inspector, state: State, queue: str = "q") -> set[str]:
    return {task.id for task in inspector.list_tasks(queue, state, "", 200).tasks}


def run_all(inspector: Inspector, selection: Selection) -> int:
    return selection.run(inspector, selection.count(inspector).snapshots, lambda page: None).moved


def selection_in(fields: Mapping) -> Selection:
    queues = (fields["queue"],) if "queue" in fields else None
    states = tuple(map(state_named, fields.get("state", ["archived"])))
    return Selection(queues, states, reason=fields["reason"])


@pytest.mark.usefixtures("mixed")
@pytest.mark.parametrize("action", ["run all", "delete"])
def test_task_errors_prints_commands_for_its_rows(inspector: Inspector, call: Call, action: str) -> None:
    printed = call("task errors")
    assert re.findall(r": (\d+) tasks, ", printed) == ["36", "24"]
    assert "gateway error: card declined" in printed
    call(re.findall(f"{action}: +(.*)", printed)[0] + " --yes")
    assert ids_in(inspector, State.ARCHIVED) == DECLINED
    assert ids_in(inspector, State.PENDING) == (OUTAGE if action == "run all" else set())


@pytest.mark.usefixtures("mixed")
def test_each_name_in_the_json_selects_its_count(inspector: Inspector, call: Call) -> None:
    found = json.loads(call("task errors --json"))
    assert [cause["count"] for cause in found["causes"]] == [36, 24]
    for row in found["causes"] + found["reasons"]:
        assert inspector.count_tasks("q", ["archived"], reason=row["reason"]).total == row["count"]


@pytest.mark.usefixtures("mixed")
def test_a_row_of_dead_letters_selects_its_tasks(inspector: Inspector) -> None:
    outage, declined = read_dead_letters(inspector, None).causes
    assert (outage.count, declined.count) == (36, 24)
    assert run_all(inspector, selection_in(outage.scope)) == 36
    assert ids_in(inspector, State.ARCHIVED) == DECLINED


@pytest.mark.usefixtures("mixed")
def test_a_row_of_the_overview_selects_its_tasks(inspector: Inspector) -> None:
    letters = read_dead_letters(inspector, None)
    (outage, declined), _ = items([], [], letters.groups, [], letters.until)
    assert (outage.problem[:15], declined.problem[:15]) == ("36 dead letters", "24 dead letters")
    assert run_all(inspector, selection_in(outage.fields)) == 36
    assert ids_in(inspector, State.ARCHIVED) == DECLINED


@pytest.mark.parametrize("error", ["gateway error: 10.0.0.{n} req-{n}", "gateway error: service unavailable"])
def test_the_remedy_of_doctor_runs_the_tasks_of_its_problem(
    bencher: Bencher, inspector: Inspector, call: Call, error: str
) -> None:
    for queue, numbers in (("q", range(18)), ("r", range(18, 36))):
        fail(
            bencher(queue), "charge", {f"outage{n}": "OSError: payment " + error.format(n=n) for n in numbers}
        )
    fail(bencher("q"), "charge", dict.fromkeys(DECLINED, "OSError: payment gateway error: card declined"))
    printed = call("doctor", codes=(0, 1))
    assert "2 queues: 36 dead letters" in printed
    assert "24 tasks were archived" in printed
    (remedy,) = re.findall("chronosd task run-all .*", printed)
    call(remedy + " --yes")
    assert ids_in(inspector, State.ARCHIVED) | ids_in(inspector, State.ARCHIVED, "r") == DECLINED


@pytest.mark.parametrize("state", [State.ARCHIVED, State.RETRY])
def test_a_row_counts_its_error_also_in_a_queue_where_it_is_rare(
    bencher: Bencher, inspector: Inspector, state: State
) -> None:
    fail(bencher("r"), "charge", dict.fromkeys(OUTAGE, "OSError: down"), state)
    frequent = {f"{name}{n}": f"{name}Error: no" for name in "ABCDEF" for n in range(3)}
    fail(bencher("q"), "charge", {**frequent, "rare": "OSError: down"}, state)
    findings = inspector.examine().findings
    problem = next(found for found in problems(findings) if found.pattern and "down" in found.pattern.text)
    assert sum(finding.count for finding in problem.findings) == 37
    letters = read_dead_letters(inspector, None)
    urgent, _ = items(findings, inspector.stats_of(["q", "r"]), letters.groups, [], letters.until)
    (row,) = [item for item in urgent if item.error == "OSError: down"]
    assert "37 " in row.problem
    assert run_all(inspector, selection_in(row.fields)) == 37


def test_a_row_of_dead_letters_does_not_run_retries_that_it_has_not_counted(
    bench: Bench, inspector: Inspector
) -> None:
    fail(bench, "charge", dict.fromkeys(OUTAGE, "OSError: down"))
    fail(bench, "charge", {"retry": "OSError: down"}, State.RETRY)
    letters = read_dead_letters(inspector, None)
    (row,), _ = items([], [], letters.groups, [], letters.until)
    assert run_all(inspector, selection_in(row.fields)) == 36


@pytest.mark.usefixtures("mixed")
@pytest.mark.parametrize("name", ["3bf4609b", "3bf4609b-18"])
def test_a_name_in_the_format_of_earlier_releases_is_rejected(
    inspector: Inspector, call: Call, name: str
) -> None:
    advice = "reason must be a name printed by `chronosd task errors"
    for line in ("task run-all q", "queue purge q"):
        assert advice in call(f"{line} --reason {name} --yes", codes=(1, 2))
    with pytest.raises(InvalidTask, match=advice):
        inspector.purge("q", ["archived"], reason=name)
    assert ids_in(inspector, State.ARCHIVED) == OUTAGE | DECLINED
