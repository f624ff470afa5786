"""Tasks that only send Celery's message are no attempts, and are not shown as successes."""

from chronosd import State
from tests.support.interfaces.scrape import scrape
from tests.support.waiting import wait_until

HTTP = {"listen": "127.0.0.1:0"}
KIND = "shop.fail_unless"
CALL = {"args": ["missing"]}


def counts(one):
    """The attempts of `KIND` by outcome, and the number of their run times."""
    series = scrape(one.ask("status")["http"])
    return {
        dict(labels).get("outcome", "count"): value
        for (name, labels), value in series.items()
        if value and ("kind", KIND) in labels and name.endswith(("processed_total", "duration_seconds_count"))
    }


def test_only_the_sent_task_and_a_sender_that_fails_are_attempts(project, client, inspector):
    one = project(http=HTTP, history={}, workers=1).start()
    for retention in (0, 0, "1h"):
        client.enqueue(KIND, CALL, queue="celery", retention=retention)
    wait_until(lambda: counts(one).get("archived") == 3)
    assert counts(one) == {"archived": 3, "count": 3}
    (worker,) = one.ask("status")["workers"]
    assert (worker["completed"], worker["succeeded"]) == (3, 0)

    failing = client.enqueue(KIND, {"kwargs": {"no_such_parameter": 1}}, queue="celery")
    wait_until(lambda: counts(one) == {"archived": 4, "count": 4})
    assert inspector.find_task(failing.id).state is State.ARCHIVED
    wait_until(lambda: [task.outcome for task in inspector.ended_tasks().tasks] == ["archived"] * 4)


def test_check_warns_of_proposed_arguments_that_are_no_call(project):
    listed = {KIND: {"queue": "celery", "args": {"file": ""}}, "shop.echo": {"queue": "celery", "args": CALL}}
    warnings = project(http=HTTP | {"console": True, "enqueue": listed}).check_warnings()
    assert warnings.count('must have the form {"args": [...], "kwargs": {...}}') == 1
