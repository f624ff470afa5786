"""The part of `stored` that needs 0.5.0: step errors, races, queued signals, cancelled sleepers, time limits.

Each function adds the right outcome to ``expected``.
"""

import json
import os
import signal
from datetime import UTC, datetime, timedelta

from chronosd import Chain, State
from tests.releases.project import ARGS
from tests.support.waiting import wait_until

FAR_INTERVAL = {"every": "3d", "start": "2999-01-01 19:00", "timezone": "Asia/Tokyo"}


def begin(project, client, inspector, expected):
    """Needs a worker."""
    archived = inspector.queue_stats("default").archived
    _catch_errors(client, inspector, expected)
    _begin_races(client, inspector, expected)
    _wait_for_signals(project, client, inspector, expected)
    _cancel_sleepers(client, inspector, expected)
    _fail_twice(client, inspector, expected)
    put_task(client, inspector, "parent", "parent", discard=True)
    expected["more_dead_letters"] = inspector.queue_stats("default").archived - archived

    def is_idle():
        stats = inspector.queue_stats("default")
        return stats.active == 2 and inspector.find_task("race of an ended child").state is State.PENDING

    wait_until(is_idle)  # two tasks hang


def leave_unprocessed(project, client, inspector, expected):
    """Needs a quiet daemon, and suspends its supervisor: only the next daemon sees these events."""
    os.kill(json.loads(project.run("status --json").stdout)["pid"], signal.SIGSTOP)
    for name in ("go", "stop"):
        client.signal("race of two signals", name, name)
    for line in ("third", "fourth"):
        client.signal("listener", "line", line, append=True)
    expected["orphan"] = f"{inspector.find_task('parent').subtasks['wait']}:0"
    client.cancel("parent")
    assert inspector.find_task(expected["orphan"]).state is State.SCHEDULED
    _set_time_limits(project, client, expected)
    _store_intervals(client, inspector, expected)


def show_details(client, inspector):
    """For `observed`: tasks with a log, progress data and a time limit, a race, and a step's error."""
    put_task(client, inspector, "detailed", "talkative", 1, timeout="1h", max_retry=0, state=State.ARCHIVED)
    put_task(client, inspector, "race", "racer", {"timeout": "1d", "child": False, "sleeps": False})
    put_task(client, inspector, "caught", "sync_catcher", "sleeps")


def put_task(client, inspector, task_id, kind, args=None, state=State.RETRY, **options):
    client.enqueue(
        kind, args, task_id=task_id, **({} if "discard" in options else {"retention": "1d"}), **options
    )
    wait_for_state(inspector, task_id, state)


def wait_for_state(inspector, task_id, state):
    wait_until(lambda: inspector.find_task(task_id).state is state, what=task_id)


def _catch_errors(client, inspector, expected):
    """Tasks that have caught a step's error, and then sleep or fail in another step. One cancels a step."""
    for style in ("sync", "async"):
        for then, state in (("sleeps", State.RETRY), ("fails", State.ARCHIVED)):
            task_id = f"{style} catches and {then}"
            put_task(client, inspector, task_id, f"{style}_catcher", then, state)
            expected["results"][task_id] = ["no funds, zoë", 402, "KeyError('card')"]
            expected["effects"] += [f"{task_id}: {step}" for step in ("charge", "cancel", "mail")]
    put_task(client, inspector, "impatient", "impatient")
    expected["results"]["impatient"] = "gave up"
    expected["effects"].append("impatient: slow")


def _begin_races(client, inspector, expected):
    """Races of the signals "stop" and "go" and a child. Timeouts of an hour pass before the upgrade."""

    def put(task_id, winner, *, timeout="1d", child=False, sleeps=False, **options):
        put_task(
            client,
            inspector,
            task_id,
            "racer",
            {"timeout": timeout, "child": child, "sleeps": sleeps},
            **options,
        )
        expected["results"][task_id] = winner
        expected["effects"] += [f"{task_id}: after", *([f"{task_id}: child"] if child else [])]

    put("open race", ["go", ARGS])
    expected["to_signal"].append("open race")
    put("race of a child", ["child", "race of a child: child"], child=True)
    put("race that times out", [None, None], timeout="1h")
    put("race of two signals", ["go", "go"], timeout="1h")

    put("decided race", ["go", ARGS], sleeps=True)
    client.signal("decided race", "go", ARGS)
    wait_until(lambda: "wait" in inspector.find_task("decided race").steps)
    wait_for_state(inspector, "decided race", State.RETRY)
    client.signal("decided race", "stop", "too late")

    # The child ends before a signal arrives, while a pause keeps the parent from seeing either.
    task_id = "race of an ended child"
    put(task_id, ["child", f"{task_id}: late child"], timeout="1h", key="racer")
    client.pause_key("default", "racer")
    (child,) = inspector.find_task(task_id).subtasks.values()
    inspector.run_task(f"{child}:0")
    wait_for_state(inspector, task_id, State.PENDING)
    client.signal(task_id, "stop", "too late")
    expected["effects"].append(f"{task_id}: late child")
    expected["keys_to_resume"] = ["racer"]


def _wait_for_signals(project, client, inspector, expected):
    """Tasks that have taken appended values, have rejected a value, or wait in three branches."""
    put_task(client, inspector, "listener", "listener")
    for line in ("first", "second"):
        client.signal("listener", "line", line, append=True)
    wait_until(lambda: inspector.find_task("listener").waits_for == "line:2")
    lines = ["first", "second", "third", "fourth", "fifth"]
    expected["to_append"] = {"listener": ["fifth", ""]}
    expected["results"]["listener"] = lines
    expected["effects"] += [f"listener: {line}" for line in lines]

    put_task(client, inspector, "picky", "picky")
    client.signal("picky", "go", "no dict")
    wait_until(lambda: inspector.find_task("picky").rejected_signals)
    expected["to_signal"].append("picky")
    expected["results"]["picky"] = ARGS

    names = ["a", "b", "c"]
    put_task(client, inspector, "branches", "branches", names)
    client.signal("branches", "b", "b")
    wait_until(lambda: "branches: b" in project.effects())
    expected["open_branches"] = ["a", "c"]
    expected["results"]["branches"] = names
    expected["effects"] += [f"branches: {name}" for name in names]
    for task_id in ("listener", "picky", "branches"):
        wait_for_state(inspector, task_id, State.RETRY)


def _cancel_sleepers(client, inspector, expected):
    """Dead letters that were cancelled in a sleep of an hour, one of 30 days, and a wait for a signal."""
    for style in ("sync", "async"):
        for wait, result in (("sleep", None), ("long sleep", None), ("signal", ARGS)):
            task_id = f"cancelled {style} {wait}"
            put_task(client, inspector, task_id, f"{style}_sleeper", wait)
            client.cancel(task_id)
            wait_for_state(inspector, task_id, State.ARCHIVED)
            expected.setdefault("cancelled", {})[task_id] = wait
            expected["results"][task_id] = result
            expected["effects"] += [f"{task_id}: before", f"{task_id}: after"]


def _fail_twice(client, inspector, expected):
    """A dead letter with a log, two stacks and progress data."""
    put_task(client, inspector, "talkative", "talkative", ARGS)
    wait_until(lambda: inspector.find_task("talkative").attempts)
    inspector.run_task("talkative")
    wait_for_state(inspector, "talkative", State.ARCHIVED)
    expected["results"]["talkative"] = ARGS
    expected["success"] = inspector.find_task("completed").success.at


def _set_time_limits(project, client, expected):
    """A time limit in a task's hash, in a chain's plan and in an outbox row."""
    from chronosd.contrib.outbox import Outbox

    client.enqueue("time_limit", "call", timeout="7h")
    client.enqueue_chain(Chain().then("echo").then("time_limit", "link", timeout="8h"))
    with project.database() as database:
        Outbox(client).add(database.cursor(), "time_limit", "row", timeout="9h")
    expected["effects"] += ["call: 7 h", "link: 8 h", "row: 9 h"]


def _store_intervals(client, inspector, expected):
    """Intervals whose start passes before the upgrade, or is far away."""
    start = datetime.now(UTC) + timedelta(hours=1)
    options = {"every": "10h", "misfire": "fire_once", "timeout": "6h"}
    client.schedule("started", "time_limit", "schedule", start=start.replace(microsecond=0), **options)
    client.schedule("not started", "effect", "not started", **FAR_INTERVAL)
    expected["effects"].append("schedule: 6 h")
    expected["more_schedules"] = {"started": False, "not started": False}
    expected["far_schedules"] = {
        one.name: [one.id, one.next_times]
        for one in inspector.list_schedules().schedules
        if "2999" in one.spec
    }
    assert len(expected["far_schedules"]) == 2
