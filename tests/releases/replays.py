"""The part of `stored` that needs 0.6.0: turns, clean-ups, the journal, large steps, details of errors.

Each function adds the right outcome to ``expected``.
"""

from chronosd import State
from chronosd.broker.commands import redis_command, send
from tests.releases.durable import put_task, wait_for_state
from tests.releases.project import ARGS
from tests.support.waiting import wait_until

STYLES = ("sync", "async")


def begin(project, client, inspector, expected):
    """Needs a worker."""
    _end_branches_out_of_order(client, inspector, expected)
    _store_large_steps(client, inspector, expected)
    _catch_http_errors(client, inspector, expected)
    _begin_clean_ups(project, client, inspector, expected)
    put_task(client, inspector, "resumed parent", "parent")
    client.cancel("resumed parent")
    wait_for_state(inspector, "resumed parent", State.ARCHIVED)
    _sleep_in_a_thread(client, inspector, expected)


def leave_unprocessed(project, client, inspector, expected):
    """Needs a quiet daemon."""
    for style in STYLES:
        client.cancel(f"{style} is marked")
        assert_stored(client, f"{style} is marked", "!cancelled")
    inspector.run_task("resumed parent")
    assert_stored(client, "resumed parent", "!orphan ")
    _forbid_reuse_of_ids(project, client, expected)


def assert_memory_files(project):
    """The killed worker has left what it had learnt and reserved. The next one starts with these files."""
    for name in ("needs", "reservations"):
        (file,) = project.directory.glob(f".chronosd/*/{name}")
        assert any(file.read_bytes()), name


def show_clean_ups(client, inspector):
    """For `observed`: a sleeper with a clean-up, and a dead letter that has cleaned up."""
    for task_id in ("holder", "cleaned"):
        put_task(client, inspector, task_id, "async_holder", {"sleeps": False})
    client.cancel("cleaned")
    wait_for_state(inspector, "cleaned", State.ARCHIVED)


def assert_stored(client, task_id, *parts, queue="default"):
    """Each part is in the name or value of a field of the task's hash."""
    key = client.core.namespace.queue(queue).task(task_id)
    stored = b"\n".join(client.core.drive(send(redis_command("HGETALL", key))))
    assert [part for part in parts if part.encode() not in stored] == [], task_id


def _end_branches_out_of_order(client, inspector, expected):
    """A sleeper whose result and journal are in neither the order of its branches nor that of the names."""
    ends = ["c", "declined", "a", "b"]
    put_task(client, inspector, "turns", "turns", ends)
    assert_stored(client, "turns", "/1 c", '"turn":2', "!journal")
    expected["results"]["turns"] = ends
    expected["effects"] += [f"turns: {name}" for name in ends]
    expected["journal"] = ["c", "b", "a", "go"]


def _store_large_steps(client, inspector, expected):
    """Each result exceeds 64 KiB, and their total 1 MiB."""
    sizes = [700_000, 600_000]
    put_task(client, inspector, "large steps", "hoarder", sizes)
    expected["results"]["large steps"] = sizes
    expected["effects"] += [f"large steps: {size}" for size in sizes]


def _catch_http_errors(client, inspector, expected):
    """Sleepers that read an error's response, long attribute and stack after their sleep."""
    for style in STYLES:
        task_id = f"{style} is throttled"
        put_task(client, inspector, task_id, f"{style}_caller")
        assert_stored(client, task_id, "slow down", "retry-after", '"stack":')
        expected["results"][task_id] = [429, "3600", {"error": "slow down, zoë"}, 20_000, "_call_api"]
        expected["effects"] += [f"{task_id}: call", f"{task_id}: throttled"]


def _begin_clean_ups(project, client, inspector, expected):
    """Sleepers with a clean-up, from one that is not yet cancelled to one that has finished it."""
    expected |= {"to_cancel": [f"{style} holds" for style in STYLES], "cleaned_up": []}
    for style in STYLES:
        for stage in ("holds", "is marked", "cleans up", "has cleaned up"):
            task_id = f"{style} {stage}"
            put_task(client, inspector, task_id, f"{style}_holder", {"sleeps": stage == "cleans up"})
            assert_stored(client, task_id, '{"cleans_up":true')
            expected["cleaned_up"].append(task_id)
            expected["effects"] += [f"{task_id}: {step}" for step in ("reserve", "release", "notify")]

        client.cancel(f"{style} has cleaned up")
        wait_for_state(inspector, f"{style} has cleaned up", State.ARCHIVED)

        task_id = f"{style} cleans up"
        client.cancel(task_id)
        wait_until(lambda task_id=task_id: "grace" in inspector.find_task(task_id).open_sleeps)
        wait_for_state(inspector, task_id, State.RETRY)
        assert f"{task_id}: release" in project.effects()
        assert f"{task_id}: notify" not in project.effects()


def _sleep_in_a_thread(client, inspector, expected):
    """A provisional sleep of an hour."""
    put_task(client, inspector, "provisional", "thread_sleeper")
    assert_stored(client, "provisional", "!sleep")
    expected["results"]["provisional"] = None
    expected["effects"] += ["provisional: before", "provisional: after"]


def _forbid_reuse_of_ids(project, client, expected):
    """Two outbox rows with ``reuse_id=False``. One has the id of a completed task, which must stay."""
    from chronosd.contrib.outbox import Outbox

    outbox, options = Outbox(client), {"reuse_id": False, "retention": "1d"}
    with project.database() as database:
        outbox.add(database.cursor(), "effect", "row with a used id", task_id="completed", **options)
        outbox.add(database.cursor(), "echo", ARGS, task_id="row with a new id", **options)
    expected["results"]["row with a new id"] = ARGS
