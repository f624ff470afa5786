"""A race is won by the event that reached the server first. Each value of a signal goes to one step."""

import json
import os
import random
import signal
import time

import pytest

from chronosd import Inspector, State, TaskFailed, Worker
from chronosd.testing import RecordingClient, assert_idempotent, run
from tests.support.apps import racing_jobs as jobs
from tests.support.daemons.forms import FORMS, client_in_form
from tests.support.waiting import LONG_S, wait_until

QUEUES = {"default": {}, "other": {}, "another": {}}
CONFIG = {"handlers": [jobs.__name__, "tests.support.apps.waiting_jobs"], "queues": QUEUES, "workers": 1}


@pytest.fixture(params=FORMS)
def form(request):
    with client_in_form(request, CONFIG, jobs.FUNCTIONS) as client:
        yield client


with_a_server = pytest.mark.parametrize("form", ["Worker"], indirect=True)
both_handlers = pytest.mark.parametrize("race", [jobs.race, jobs.async_race], ids=["sync", "async"])


def asleep(client, call):
    task = client.enqueue(call)
    wait_until(lambda: client.status(task).state is State.RETRY)
    return task


def in_race(inspector, task, options):
    """The task, once it sleeps in all options and in nothing else."""

    def found():
        shown = inspector.find_task(task.id)
        return shown.is_sleeping and [wait.race for wait in shown.waits] == ["race"] * options and shown

    return wait_until(found)


def outcome(client, task):
    client.signal(task, "end")
    return client.result(task, timeout=LONG_S)[0]


@both_handlers
def test_the_winner_is_returned_with_its_type_in_every_attempt(form, race):
    for names, expected in (
        (["no", "page"], "('page', Page(number=7))"),
        (["blocked", "pages"], "('pages', [Page(number=1), Page(number=2)])"),
        (["no", "other"], "('other', Page(number=8))"),
        (["empty", "page"], "('empty', [])"),
        (["blocked", "broken"], "'ValueError: no such page'"),
    ):
        assert outcome(form, form.enqueue(race.bind(names))) == expected
    task = asleep(form, race.bind(["no", "blocked", "yes"]))
    form.signal(task, "approve", "no page", append=True)
    form.signal(task, "approve", {"number": 3}, append=True)
    form.signal(task, "reject")
    assert outcome(form, task) == "('yes', Page(number=3))"


def test_a_losing_child_is_cancelled_while_its_parent_goes_on(form):
    task = asleep(form, jobs.race.bind(["blocked", "no"]))
    if isinstance(form, RecordingClient):
        (child,) = [one.id for one in form.enqueued if one.kind == "race:blocked"]
    else:
        (child,) = Inspector.sharing(form).find_task(task.id).subtasks.values()
    form.signal(task, "reject", "too dear")
    wait_until(lambda: form.workflow(child).state == "cancelled")
    assert not form.status(task).done
    assert outcome(form, task) == "('no', 'too dear')"


@with_a_server
@both_handlers
def test_a_timeout_gives_a_child_a_deadline_and_leaves_no_wait(form, inspector, race):
    task = form.enqueue(race.bind(["blocked", "no"], "300ms"))
    shown = wait_until(lambda: (found := inspector.find_task(task.id)).waits_for == "end" and found)
    assert (shown.steps["race"], shown.subtasks) == ([None, None], {})
    assert [one.id for one in inspector.list_tasks("default", "retry").tasks] == [task.id]
    assert outcome(form, task) == "(None, None)"


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        (["reject", "approve", "other"], "('no', True)"),
        (["approve", "reject"], "('yes', Page(number=1))"),
        (["another", "other", "reject"], "('another', Page(number=9))"),
        (["other", "deadline", "reject"], "('other', Page(number=8))"),
        (["deadline", "reject", "other"], "(None, None)"),
    ],
)
def test_a_task_that_wakes_late_gets_the_event_that_came_first(
    client, inspector, redis_url, namespace, redis, ns, events, expected
):
    def serving(queue):
        return Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace, queues=[queue])

    names = ["yes", "no", "other", "another"]
    task = client.enqueue(jobs.race.bind(names, "1h"))
    with serving("default"):
        shown = in_race(inspector, task, 4)
    for event in events:
        if event == "deadline":  # moved to this moment, so that the machine's speed decides nothing
            time.sleep(0.5)  # the clocks of host and server are compared across a round trip
            wait = {"until": time.time(), "is_race": True}
            redis.hset(ns.queue("default").task(task.id), "step:race", json.dumps(wait) + "\n")
            time.sleep(0.5)
        elif event in QUEUES:
            with serving(event):
                child = shown.subtasks[f"race[{event}]"]
                wait_until(lambda child=child: client.workflow(child).state == "finished")
        else:
            client.signal(task, event, {"number": 1} if event == "approve" else True)
    with serving("default"):
        assert outcome(client, task) == expected


def test_a_signal_that_came_before_the_race_starts_no_child(client, inspector, redis_url, namespace):
    task = client.enqueue(jobs.race.bind(["other", "no"]))
    client.signal(task, "reject")
    with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace):
        assert outcome(client, task) == "('no', True)"
    assert "other" not in inspector.queue_names()


@with_a_server
def test_a_failed_winner_and_then_its_parent_can_be_rerun(form, inspector, tmp_path):
    task = form.enqueue(jobs.race_file.bind(str(tmp_path / "file")))
    with pytest.raises(TaskFailed, match="FileNotFoundError"):
        form.result(task, timeout=LONG_S)
    (tmp_path / "file").write_text("found")
    (child,) = inspector.find_task(task.id).subtasks.values()
    inspector.run_task(f"{child}:0")
    inspector.run_task(task.id)
    assert form.result(task, timeout=LONG_S) == ["file", "found"]


def test_a_mistake_gets_a_clear_error(form):
    for what, expected in {
        "empty": "expected a dict with at least one option",
        "list": "expected a dict with at least one option",
        "text": "step 'race[a]': expected Signal(name), function.bind(...), a Chain or a Group, got str",
        "key": "option: the name must be a string",
        "no tasks": "step 'race[b]': the chain has no tasks",
        "twice": "two options have the same signal",
        "loop": """as in wait_for(f"message:{i}", signal='message'), and send with append=True""",
    }.items():
        with pytest.raises(TaskFailed) as raised:
            form.result(form.enqueue(jobs.mistake.bind(what)), timeout=LONG_S)
        assert expected in raised.value.error


def test_appended_values_are_taken_in_order_and_invalid_ones_are_dropped(form):
    task = asleep(form, jobs.chat.bind())
    assert form.signal(task, "message", "first", append=True)
    for value in (5, 5, "x", 3):
        assert form.signal(task, "message", value, append=True)
    form.signal(task, "message", 0, append=True)
    assert form.result(task, timeout=LONG_S) == [5, 5, 3, 0]


def test_concurrent_waits_and_a_plain_wait_each_get_their_own_value(form):
    task = asleep(form, jobs.consumers.bind(3))
    assert form.signal(task, "message", 9)
    assert form.signal(task, "message", 1, append=True)
    assert not form.signal(task, "message", 8)
    for value in (2, 3):
        form.signal(task, "message", value, append=True)
    assert form.result(task, timeout=LONG_S) == [9, [1, 2, 3]]


def test_each_form_of_wait_passes_over_invalid_and_taken_values(form):
    task = asleep(form, jobs.forms.bind())
    for value in ("invalid", 1, "invalid", 2):
        form.signal(task, "message", value, append=True)
    form.signal(task, "go")
    assert not form.signal(task, "message", 9)
    form.signal(task, "message", 3, append=True)
    assert form.result(task, timeout=LONG_S) == [1, 2, 3]


@with_a_server
@pytest.mark.parametrize("is_race", [False, True])
def test_a_cancelled_wait_takes_no_value(form, is_race):
    for steps in [*range(1, 7)] * 3:
        task = form.enqueue(jobs.cancelled.bind(is_race, steps))
        for value in (1, 2, 3):
            form.signal(task, "message", value, append=True)
        form.signal(task, "go")
        assert form.result(task, timeout=LONG_S) == [1, 2, 3]


def test_a_value_that_comes_after_a_timeout_is_kept_for_the_next_wait(
    client, inspector, redis_url, namespace, redis, ns
):
    task = client.enqueue(jobs.chat.bind("1h"))
    with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace):
        wait_until(lambda: inspector.find_task(task.id).waits_for)
    wait = {"until": time.time() - 60, "signal": "message"}
    redis.hset(ns.queue("default").task(task.id), "step:message:0", json.dumps(wait) + "\n")
    for value in (4, 0):
        client.signal(task, "message", value, append=True)
    with Worker(jobs.FUNCTIONS, redis=redis_url, namespace=namespace):
        assert client.result(task, timeout=LONG_S) == [None, 4, 0]


@pytest.mark.slow(in_gate=True)
def test_under_kills_a_race_has_one_winner_and_no_value_is_lost_repeated_or_reordered(
    daemon, client, tmp_path
):
    config = CONFIG | {"workers": 2, "max_crashes": 1000, "retry": {"base": "10ms", "cap": "20ms"}}
    running, count, killed = daemon(config=config).start(), 120, set()
    ledgers = {name: tmp_path / name for name in ("chat", "rounds")}
    chat = client.enqueue(jobs.chat.bind(None, str(ledgers["chat"])), max_retry=1000)
    rounds = client.enqueue(jobs.rounds.bind(count, str(ledgers["rounds"])), max_retry=1000)
    for n in range(1, count + 1):
        client.signal(chat, "message", n, append=True)
        if n <= 30 and not client.status(rounds).done:
            client.signal(rounds, random.choice("ab"), n, append=True)
        if n % 15 == 1:
            pid = random.choice(wait_until(lambda: [*set(running.worker_pids()) - killed]))
            killed.add(pid)
            os.kill(pid, signal.SIGKILL)
        time.sleep(random.random() * 0.02)
    client.signal(chat, "message", 0, append=True)

    assert client.result(chat, timeout=LONG_S) == [*range(1, count + 1), 0]
    winners = client.result(rounds, timeout=LONG_S)
    values = [value for name, value in winners if name != "child"]
    assert values == [*range(1, len(values) + 1)]
    for ledger in ledgers.values():
        seen = set(ledger.read_text().splitlines())
        assert len(seen) == len({line.split()[0] for line in seen})


def test_views_name_the_options_of_a_race_and_the_command_appends(daemon, client, inspector):
    running = daemon(config=CONFIG).start()
    task = client.enqueue(jobs.race.bind(["blocked", "yes"], "1h"))
    shown = in_race(inspector, task, 2)
    assert [(wait.name, wait.signal) for wait in shown.waits] == [
        ("race[blocked]", ""),
        ("race[yes]", "approve"),
    ]
    text = running.run_command("task", "show", task.id).stdout
    assert "in the race 'race', the task waits for its subtask 'race[blocked]'" in " ".join(text.split())
    assert f"task signal {task.id} approve JSON --queue default --append" in text

    chat = asleep(client, jobs.chat.bind())
    for value in ("1", "2"):
        sent = running.run_command("task", "signal", chat.id, "message", value, "--append")
        assert (sent.returncode, sent.stderr) == (0, "")
    assert "pass --append" in running.run_command("task", "signal", chat.id, "message", "3").stderr
    shown = wait_until(lambda: (found := inspector.find_task(chat.id)).waits_for == "message:2" and found)
    assert shown.signals == {"message": 1, "message #2": 2}
    assert shown.steps == {"message:0": 1, "message:1": 2}


def test_a_test_passes_the_outcome_of_a_race_as_a_step():
    steps = {"race": ("yes", {"number": 3}), "replay": "x", "end": True}
    call = jobs.race.bind(["yes", "page"])
    assert json.loads(run(call, steps=steps, client=RecordingClient()).result)[0] == "('yes', Page(number=3))"
    with pytest.raises(ValueError, match="the handler waits at 'race';"):
        assert_idempotent(call)


def test_a_parent_gets_as_much_from_its_children_as_a_callback(form):
    assert form.result(form.enqueue(jobs.map_texts.bind(1000, 90)), timeout=LONG_S) == [90_000]
    assert form.result(form.enqueue(jobs.map_texts.bind(3, 900_000, 2)), timeout=LONG_S) == [2_700_000] * 2


@with_a_server
def test_larger_results_archive_the_parent(form):
    with pytest.raises(
        TaskFailed, match="the results of the task's steps and children exceed 32 MiB in total"
    ):
        form.result(form.enqueue(jobs.map_texts.bind(18, 1_000_000, 2)), timeout=LONG_S)
