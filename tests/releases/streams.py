"""The part of `stored` that needs 4.0.0: output, costs, paused kinds, ends of schedules, rows of workflows.

Each function adds the right outcome to ``expected``.
"""

from chronosd import Chain, State
from chronosd.broker.commands import send
from tests.releases.durable import put_task, wait_for_state
from tests.releases.project import ARGS
from tests.releases.replays import assert_stored
from tests.support.waiting import wait_until

WINDOW = {"cron": "17 3 4 7 *", "end": "2999-01-01", "spread": "1h"}


def begin(client, inspector, expected):
    """Needs a worker."""
    _emit(client, inspector, expected)
    _fail_after_a_fallback(client, inspector, expected)
    put_task(client, inspector, "unanswered", "unanswered")
    wait_until(lambda: "pause" in inspector.find_task("unanswered").steps)
    wait_for_state(inspector, "unanswered", State.RETRY)
    assert_stored(client, "unanswered", "null\n")
    expected["results"]["unanswered"] = "timed out"


def leave_unprocessed(project, client, inspector, expected):
    """Needs a quiet daemon, and follows `durable.leave_unprocessed`."""
    client.enqueue("echo", ARGS, task_id="costly", queue="held", cost=7, retention="1d")
    expected["results"]["costly"] = ARGS
    expected["costs"] = {"costly": 7}

    client.schedule("with a window", "echo", **WINDOW)
    expected["more_schedules"]["with a window"] = False
    (window,) = (one for one in inspector.list_schedules().schedules if one.name == "with a window")
    expected["window"] = window.spec
    _write_joined_rows(project, client, expected)


def _emit(client, inspector, expected):
    """A sleeper with plain pieces and those of a step, and a completed loop, which had a cursor in 4.0.0."""
    put_task(client, inspector, "narrator", "narrator")
    put_task(client, inspector, "pager", "pager", state=State.COMPLETED)
    assert_stored(client, "narrator", "out:0", "!output")
    expected["output"] = {"narrator": ["zoë", {"word": 1}, {"word": 2}, "the end"], "pager": [0, 1, 2]}
    expected["effects"].append("narrator: words")


def _fail_after_a_fallback(client, inspector, expected):
    """A retry after a fallback, whose kind is paused."""
    client.enqueue("fallback", task_id="fallback", retention="1d")
    wait_for_state(inspector, "fallback", State.RETRY)
    client.pause_kind("default", "fallback")
    assert inspector.find_task("fallback").state is not State.ARCHIVED, "its retry came early: record again"
    expected["paused_kind"] = "fallback"
    expected["results"]["fallback"] = 402
    expected["effects"] += ["fallback: charge", "fallback: second provider"]


def _write_joined_rows(project, client, expected):
    """The rows that only Django's transactions write: a chain, debounced calls, and a cancelled task."""
    from chronosd.broker.tasks.outbox import withdraw
    from chronosd.client.outbox.drivers import insert, refuse_async, run
    from chronosd.client.outbox.encoding import draft_outbox_task, workflow_task
    from chronosd.client.workflows.drafts import Context, draft_workflow

    drafter = client.core.drafter
    chain = (
        Chain().then("effect", "first link of a row", key="linked zoë").then("effect", "second link of a row")
    )
    tasks = [workflow_task(draft_workflow(drafter, chain, Context.of_call(None)), chain)]
    options = {"debounce": 0, "debounce_key": "zoë"}
    tasks.append(draft_outbox_task(drafter, "effect", "debounced row", options, allows_debounce_key=True))
    tasks.append(cancelled := draft_outbox_task(drafter, "effect", "cancelled row", {}))
    assert client.core.drive(send(withdraw(cancelled.draft.queue, cancelled.draft.receipt)))
    with project.database() as database:
        for task in tasks:
            run(insert(database.cursor(), task.row._asdict()), refuse_async("a sync cursor"))
    expected["effects"] += ["first link of a row", "second link of a row", "debounced row"]
