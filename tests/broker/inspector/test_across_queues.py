"""One action on many queues: dead letters and retries by cause, from the command line and from a program."""

import json
import shlex
import time

import pytest

from chronosd import Chain, Client, Group
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.finish import Archived, Retried
from chronosd.cli.main import main
from chronosd.inspector.selection import Selection
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S

OUTAGE = "OperationalError: connection to 10.0.0.{} failed: Connection refused"
FAILED = (State.ARCHIVED, State.RETRY)


def fail(bench, state, task_id, error, **changes):
    """A task with that last error; a retry without an error is a sleeping task."""
    run = bench.take(task_id, **changes)
    refail(bench, state, run, error, **changes)


def refail(bench, state, run, error, **changes):
    message = bench.message(run.task_id, last_err=error, retried=3, max_retry=5, **changes)
    if state is State.ARCHIVED:
        bench.run(finish.archive(bench.queue, [Archived(run.entry, run.task_id, message)]))
    else:
        bench.run(finish.retry(bench.queue, [Retried(run.entry, run.task_id, message, 3600)]))


@pytest.fixture
def queues(bench):
    """Three queues, each with a kind of its own that an outage has hit, and with bystanders."""
    found = [Bench(bench.redis, bench.runner, bench.namespace.prefix, name) for name in "abc"]
    bench.run(register_queues(bench.namespace, "abc"))
    for number, one in enumerate(found):
        fail(one, State.ARCHIVED, "dead", OUTAGE.format(number), kind=f"k{number}")
        fail(one, State.RETRY, "retry", OUTAGE.format(number), kind=f"k{number}")
        fail(one, State.RETRY, "sleeping", "")
        fail(one, State.RETRY, "busy", "RetryIn: busy")
    fail(found[0], State.ARCHIVED, "bug", "KeyError: 'price'")
    return found


@pytest.fixture
def call(bench, bench_url, capsys):
    def say(*words, code=0):
        server = () if "--redis" in words else ("--redis", bench_url, "--namespace", bench.namespace.prefix)
        found = main([*words, *server])
        said = capsys.readouterr()
        assert found == code, said.err
        return said

    return say


def pending(queues):
    return [sorted(one.look().waiting) for one in queues]


def cause(call):
    return json.loads(call("task", "errors", "--json").out)["causes"][0]["reason"]


def test_an_outage_is_listed_once_with_commands_that_work_as_printed(queues, call):
    said = call("task", "errors").out.splitlines()
    assert said[0].startswith("3 queues, 3 kinds: 3 tasks, 3 in the last 24h")
    assert said[1] == "  OperationalError: connection to … failed: Connection refused"
    assert said[7].startswith("queue a, kind mail:send: 1 task")
    assert call(*shlex.split(said[4].partition("chronosd ")[2])).out == "3 queues: 3 tasks now pending\n"
    assert pending(queues) == [["dead"]] * 3
    retries = said.index("3 queues, 3 kinds: 3 tasks are being retried")
    assert call(*shlex.split(said[retries + 3].partition("chronosd ")[2])).out.startswith("3 queues: 3 tasks")
    assert pending(queues) == [["dead", "retry"]] * 3


def test_one_command_runs_the_dead_letters_and_the_retries_of_a_cause(queues, call):
    words = (
        "task",
        "run-all",
        "--all-queues",
        "--state",
        "archived",
        "--state",
        "retry",
        "--reason",
        cause(call),
    )
    assert "3 queues: 6 tasks would be run" in call(*words, "--dry-run").out
    assert json.loads(call(*words, "--json").out)["queues"] == {"a": 2, "b": 2, "c": 2}
    assert pending(queues) == [["dead", "retry"]] * 3
    assert (queues[0].stored("dead").retried, queues[0].stored("retry").retried) == (0, 3)


def test_doctor_reports_an_outage_once_and_its_command_repairs_it(queues, call):
    said = [line for line in call("doctor", code=1).out.splitlines() if ": OperationalError" in line]
    (line,) = said
    assert line.startswith(
        "error: 3 queues: 3 dead letters in the last 24 hours and at least 3 tasks failing repeatedly"
    )
    assert call("doctor", "--each", code=1).out.count(": OperationalError") == 6
    findings = json.loads(call("doctor", "--json", code=1).out)["findings"]
    assert sorted(one["queue"] for one in findings if "OperationalError" in one["problem"]) == [*"aabbcc"]
    call(*shlex.split(line.rpartition("chronosd ")[2]))
    assert pending(queues) == [["dead", "retry"]] * 3


def test_running_retries_now_wakes_no_sleeping_task(queues, call):
    assert call("task", "run-all", "b", "--state", "retry").out == "queue b: 2 tasks now pending\n"
    assert pending(queues) == [[], ["busy", "retry"], []]


def test_one_command_deletes_a_cause_after_confirmation(queues, call):
    words = "queue", "purge", "--all-queues", "--reason", cause(call)
    assert "refusing to delete 3 tasks of 3 queues (3 archived)" in call(*words, code=2).err
    assert call(*words, "--yes").out == "3 queues: deleted 3 tasks (3 archived)\n"
    assert "3 retry" in call(*words, "--state", "retry", "--yes").out
    assert [sorted(one.look().hashes) for one in queues[:2]] == [
        ["bug", "busy", "sleeping"],
        ["busy", "sleeping"],
    ]


@pytest.mark.parametrize("words", [("task", "run-all"), ("queue", "purge", "--yes")])
@pytest.mark.parametrize("scope", [(), ("a", "--all-queues")])
def test_all_queues_must_be_asked_for_explicitly(queues, call, words, scope):
    assert "either QUEUE or --all-queues" in call(*words, *scope, code=2).err


def test_the_limit_and_the_rate_apply_to_all_queues_together(queues, call):
    began_at = time.monotonic()
    said = call("task", "run-all", "--all-queues", "--error", "refused", "--limit", "2", "--rate", "5/s")
    assert time.monotonic() - began_at >= 0.2
    assert said.out == "2 queues: 2 tasks now pending\n"


@pytest.mark.parametrize("action", ["run", "delete"])
def test_tasks_that_fail_after_the_count_are_left_alone(queues, inspector, other, action):
    queues[0].add("older")
    (older,) = queues[0].fetch()
    selection = Selection(None, FAILED, error="refused", sleeping=False)
    counts = selection.count(inspector)
    refail(queues[0], State.RETRY, older, OUTAGE)
    fail(queues[1], State.ARCHIVED, "later", OUTAGE)
    fail(other, State.ARCHIVED, "later", OUTAGE)
    assert (
        getattr(selection, action)(inspector, counts.snapshots, lambda page: None).moved == counts.total == 6
    )
    assert queues[0].look().places("older") == [State.RETRY]
    assert queues[1].look().places("later") == other.look().places("later") == [State.ARCHIVED]


def test_a_task_that_fails_again_during_the_action_runs_only_once(bench, inspector):
    for name, state in (("a", State.RETRY), ("b", State.RETRY), ("c", State.ARCHIVED)):
        fail(bench, state, name, OUTAGE)
    moved = []

    def fail_again(page):
        moved.extend(task.id for task in page.moved)
        for run in bench.fetch():
            refail(bench, State.RETRY, run, OUTAGE)

    selection = Selection(("q",), FAILED, sleeping=False)
    selection.run(inspector, selection.count(inspector).snapshots, fail_again, rate=15, limit=9)  # one a page
    assert moved == ["a", "b", "c"]


def test_only_failed_tasks_can_be_run_together(inspector):
    with pytest.raises(ValueError, match="state must be archived or retry"):
        inspector.run_all("q", state="scheduled")


def test_deleting_warns_of_the_workflows_that_it_breaks(bench, bench_url, call):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        alone = client.enqueue("k", {}, queue="q")
        assert "workflow" not in call("queue", "purge", "q", code=2).err
        client.enqueue_chain(Chain().then("k", {}, queue="q", delay="1h").then("k", {}, queue="q"))
        client.enqueue_group(Group().add("k", {}, queue="q").add("k", {}, queue="q").on_complete("k", {}))
    assert "warning: 3 tasks are part of a workflow" in call("queue", "purge", "q", code=2).err
    assert "workflow" not in call("task", "rm", alone.id, code=2).err
    member = next(one for one in bench.look().waiting if one != alone.id)
    assert "warning: 1 task is part of a workflow" in call("task", "rm", member, code=2).err
