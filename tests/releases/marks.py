"""The part of `stored` that needs 3.0.0: holds, late options, unset fields, final errors, ordered rows.

Each function adds the right outcome to ``expected``.
"""

import yaml

from chronosd import Client
from chronosd.broker.commands import redis_command, send
from tests.releases.app import Patch
from tests.releases.durable import put_task
from tests.releases.replays import assert_stored
from tests.support.waiting import LONG_S, wait_until

EDITED = {"cron": "17 3 3 7 *", "kind": "echo"}
PAY = """
from typing import Annotated
from pydantic import AfterValidator, PlainSerializer
from chronosd import handler

def reverse(text): return text[::-1]

@handler("pay")
def pay(iban: Annotated[str, PlainSerializer(reverse), AfterValidator(reverse)]): ...
"""
_LATE = "from chronosd import handler\n@handler('late', retention='1d')\ndef late(user): return user\n"


def begin(project, client, inspector, expected):
    """Needs a worker."""
    _fail_in_steps(client, inspector, expected)
    _hold_a_kind(client, inspector, expected)
    project.run("schedule run edited")
    latest = client.core.namespace.queue("default").latest("edited")
    expected["edited"] = client.core.drive(send(redis_command("GET", latest))).decode()


def leave_unprocessed(project, client, expected):
    """Needs a quiet daemon. It also edits the project, as a deployment does."""
    expected["results"][client.enqueue("patch", Patch(email=None), retention="1d").id] = {"email": None}
    _leave_options_open(project, expected)
    _write_ordered_rows(project, client, expected)
    _limit_results(client, expected)
    config = yaml.safe_load(project.config.read_text())
    (project.directory / "late.py").write_text(_LATE)
    project.configure(
        handlers=config["handlers"] | {"late": "late:late"},
        schedules=config["schedules"] | {"edited": EDITED | {"args": "edited"}},
    )


def _fail_in_steps(client, inspector, expected):
    """A retry whose handler has acted on an error after its block, and a poll that has refused a step."""
    put_task(client, inspector, "late refund", "late_refunder")
    assert_stored(client, "late refund", "bank.example.com")
    assert "hunter2" not in repr(inspector.find_task("late refund").step_errors)
    put_task(client, inspector, "poller", "poller")
    expected["results"] |= {"late refund": 402, "poller": None}
    expected["effects"] += ["late refund: charge", "late refund: refund", "poller: release, True"]


def _hold_a_kind(client, inspector, expected):
    """A refused task, and two that its hold stops until before the upgrade. An ordered key is not parked."""
    put_task(client, inspector, "refused", "refused")
    client.enqueue("refused", task_id="parked")
    client.enqueue("refused", task_id="held with a key", key="held zoë")
    parked = redis_command("ZCARD", client.core.namespace.queue("default").parked)
    wait_until(lambda: client.core.drive(send(parked)), what="the parked task")
    expected["effects"] += ["refused", "parked", "held with a key"]


def _leave_options_open(project, expected):
    """A task of a kind that no worker has published. Only its declared retention keeps its result."""
    with Client(f"embedded://{project.directory}/.chronosd", timeout=LONG_S, declarations=True) as client:
        task_id = client.enqueue("late", {"user": 7}).id
        assert_stored(client, task_id, "?mrd@")
    expected["results"][task_id] = 7


def _write_ordered_rows(project, client, expected):
    from chronosd.contrib.outbox import Outbox

    rows = expected["ordered_rows"] = [f"ordered row {name}" for name in "cab"]
    for row in rows:
        with project.database() as database:
            Outbox(client).add(database.cursor(), "effect", row, key="rows of zoë")
    expected["effects"] += rows


def _limit_results(client, expected):
    """Says what a daemon with ``janitor.max_completed`` says of its queue."""
    from chronosd.supervisor.maintenance.other_queues import OtherQueues

    namespace, name = client.core.namespace, "reports"
    client.core.drive(OtherQueues(namespace, [namespace.queue(name)], has_own_limit=True).publish_limit(0.0))
    expected["result_limit"] = name
