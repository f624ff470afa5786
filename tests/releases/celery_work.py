"""Leaves Celery's work half done, as `stored` does for handlers: messages, start marks and revocations.

It has a project of its own, because the key ``celery`` changes the defaults of a daemon.
"""

import json
import shutil
from pathlib import Path

import yaml

from chronosd import State
from tests.releases.durable import wait_for_state
from tests.releases.project import ARGS, Project
from tests.releases.replays import assert_stored
from tests.support.waiting import wait_until

CONFIG = {
    "redis": "embedded://",
    "workers": 2,
    "queues": ["celery"],
    "celery": "celery_app:app",
    "log": {"format": "json"},
}
_IMPORTS = f"from celery import chord\nfrom celery_app import *\nARGS = {ARGS!r}\n"
_BEGUN = """
echo.apply_async([ARGS], task_id="completed")
fail.apply_async([ARGS], task_id="archived")
postpone.apply_async([ARGS], task_id="retried", link=echo.s().set(task_id="linked"))
echo.apply_async([ARGS], task_id="scheduled", countdown=3600)
"""
_HANGING = """
hang.apply_async([ARGS], task_id="started", link_error=errback.s())
hang_with_acks_late.apply_async([ARGS], task_id="acks_late")
"""
_PENDING = """
echo.apply_async(kwargs={"value": ARGS}, task_id="pending", priority=3, time_limit=600, kwargsrepr="hidden")
describe.apply_async(
    [{b"\\xff"}], task_id="pickled", serializer="pickle", compression="zlib", headers={"tenant": "zoë"}
)
chord([echo.s(n).set(task_id=f"member {n}") for n in (1, 2)])(echo.s().set(task_id="callback"))
echo.apply_async([1], task_id="revoked")
(echo.s(1).set(task_id="first link") | echo.s().set(task_id="revoked link")).delay()
app.control.revoke(["revoked", "revoked link"])
"""


def store(directory):
    project = Project(directory)
    shutil.copy(Path(__file__).with_name("celery_app.py"), directory)
    (directory / "results").mkdir()
    project.config.write_text(yaml.safe_dump(CONFIG))
    with project.daemon() as (client, inspector):
        project.run_python(_IMPORTS + _BEGUN)
        wait_for_state(inspector, "archived", State.ARCHIVED)
        project.run_python(_IMPORTS + _HANGING)
        wait_until(lambda: {"started", "acks_late"} <= set(project.effects()))
        wait_for_state(inspector, "retried+1", State.SCHEDULED)
        for task_id in ("started", "acks_late"):
            assert_stored(client, task_id, "started_by", queue="celery")
        project.run_python(_IMPORTS + _PENDING)  # both workers are busy
    (directory / "expected.json").write_text(json.dumps(_expected()))


def _expected():
    results = dict.fromkeys(("completed", "archived", "scheduled", "acks_late", "pending"), ARGS)
    results |= {"retried": [ARGS, 1], "linked": [ARGS, 1], "pickled": [repr({b"\xff"}), "zoë"]}
    results |= {"member 1": 1, "member 2": 2, "callback": [1, 2], "first link": 1}
    second_runs = ["archived", "retried", "acks_late"]
    return {
        "results": results,
        "states": {"started": "FAILURE", "revoked": "REVOKED", "revoked link": "REVOKED"},
        "effects": [*results, *second_runs, "started", "started: WorkerLostError"],
    }
