"""The history has a task's result if, and only if, Celery's worker stores it."""

from chronosd import Inspector
from tests.support.waiting import LONG_S, wait_until

PROGRAM = """
@app.task
def keeping():
    return "token"

@app.task(ignore_result=True)
def ignoring():
    return "token"

@signals.task_postrun.connect
def ended(task_id, **_):
    note("ended", text=task_id)
"""
CALLS = """
found = []
for task in (keeping, ignoring):
    for options in ({}, {"ignore_result": True}, {"ignore_result": False}):
        found += [task.apply_async(**options).id, app.send_task(task.name, **options).id]
"""


def test_celery_decides_between_the_ignore_result_of_a_task_and_that_of_its_call(deploy):
    side = deploy(PROGRAM, history={"keep": "1d"}).start()
    ids = side.script(CALLS)
    wait_until(lambda: len(side.notes("ended", "-")) == len(ids))
    stored = side.script(f"found = [app.AsyncResult(task_id).result == 'token' for task_id in {ids}]")
    assert stored[:6] == [True, True, False, False, True, True]
    assert stored[6:] == [False, False, False, False, True, True]
    if not side.is_celery:
        with Inspector(side.redis_url, namespace=side.namespace, timeout=LONG_S) as inspector:
            wait_until(lambda: len(inspector.ended_tasks().tasks) == len(ids))
            recorded = {task.id: "token" in repr(task) for task in inspector.ended_tasks().tasks}
        assert [recorded[task_id] for task_id in ids] == stored
