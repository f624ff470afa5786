"""What operators see of Celery's retries, and what Celery learns of their commands."""

import time

import pytest

from chronosd import Client, State
from chronosd.broker.keys import Namespace
from tests.support.interfaces.scrape import scrape, total
from tests.support.waiting import wait_until

DAY_S = 86400
PROCESSED = "chronos_tasks_processed_total"


def in_state(tasks, task_id, state, queue="celery"):
    def found():
        task = tasks.show_task(queue, task_id)
        return task.state is state and task

    return wait_until(found, what=f"{task_id} to be {state.label}")


def is_stored(tasks, task_id, queue="celery"):
    return Client.sharing(tasks).status(task_id, queue).state is not None


def test_a_retry_is_the_next_attempt_of_the_same_task(running, tasks):
    task_id = running.script("found = calls_service.delay('absent').id")
    for retries in (1, 2):
        task = in_state(tasks, task_id, State.RETRY)
        assert task.places[State.RETRY] > time.time() + 3000
        assert [attempt.error for attempt in task.attempts] == [
            f"ConnectionError: refused {number}" for number in range(retries)
        ]
        assert "in calls_service" in task.stack
        assert not is_stored(tasks, f"{task_id}+1")
        (row,) = [
            row
            for row in running.run_command("task", "ls", "celery", "retry").stdout.splitlines()
            if task_id in row
        ]
        assert row.split()[2] == str(retries)
        tasks.run_task(task_id)
    dead = in_state(tasks, task_id, State.ARCHIVED)
    assert [attempt.attempt for attempt in dead.attempts] == [1, 2, 3]
    assert ["retried", "2"] in [
        line.split() for line in running.run_command("task", "show", task_id).stdout.splitlines()
    ]
    lines = [line for line in running.log_records("task failed, will retry") if line["task_id"] == task_id]
    assert [(line["attempt"], line["error"]) for line in lines] == [
        (1, "ConnectionError: refused 0"),
        (2, "ConnectionError: refused 1"),
    ]


@pytest.mark.parametrize(
    ("how", "error"),
    [
        ("polls", ""),
        ("handles", "KeyError: 'customer'"),
        ("names", "ValueError: named"),
        ("unpicklable", "urllib.error.HTTPError: HTTP Error 503: Busy"),
        ("returns", "KeyError: 'customer'"),
        ("swallows", ""),
    ],
)
def test_a_retry_has_the_error_that_caused_it(running, tasks, how, error):
    task = in_state(tasks, running.script(f"found = retries_once.delay({how!r}).id"), State.RETRY)
    assert (task.message.last_err, task.is_sleeping) == (error, not error)
    assert len(task.attempts) == bool(error)


def test_no_worker_can_take_an_immediate_retry_before_its_attempt_has_ended(project):
    more = """
        from chronosd import default_client

        @app.task(name="shop.again", bind=True)
        def again(self):
            if not self.request.retries:
                self.retry(countdown=0, throw=False)
                note("retry_is", "-", default_client().status(f"{self.request.id}+1").state.label)
    """
    one = project(workers=1, more=more).start()
    one.script("app.send_task('shop.again')")
    assert wait_until(lambda: one.notes("retry_is", "-")) == ["scheduled"]


def test_a_retry_to_another_queue_keeps_its_id_and_count(running, tasks):
    task_id = running.script("found = retries_once.delay('moves').id")
    wait_until(lambda: not is_stored(tasks, task_id))
    assert in_state(tasks, task_id, State.SCHEDULED, "feeds").message.all_retries == 1


def test_a_retry_outlives_a_kill_of_the_worker_that_sent_it(running, tasks):
    task_id = running.script("found = retries_once.delay('dies').id")
    assert "WorkerLostError" in in_state(tasks, task_id, State.ARCHIVED).message.last_err
    tasks.run_task(f"{task_id}+1")
    wait_until(lambda: running.ledger.starts()[task_id] == 2)


def test_outcomes_are_counted_as_what_they_are(project):
    one = project(workers=1, http={"listen": "127.0.0.1:0"}).start()
    one.script("""
        app.control.revoke("revoked")
        add.apply_async((1, 1), task_id="revoked")
        add.apply_async((1, 1), expires=-1)
        retries_once.delay("polls")
        retries_once.delay("handles")
        outcome(add.delay(1, 1))
    """)
    where = wait_until(lambda: one.ask("status")["http"])
    wait_until(lambda: total(scrape(where), PROCESSED) == 5)
    outcomes = ("cancelled", "expired", "postponed", "retried", "succeeded")
    assert [total(scrape(where), PROCESSED, outcome=outcome) for outcome in outcomes] == [1] * 5


@pytest.mark.parametrize("words", [("cancel",), ("rm", "--yes")])
def test_celery_learns_of_a_cancelled_or_deleted_task(running, tasks, words):
    member, callback, retry = running.script("""
        result = chord([add.s(1, 1), add.s(2, 2).set(countdown=3600)])(total.s())
        found = [result.parent.results[1].id, result.id, calls_service.delay("absent").id]
    """)
    in_state(tasks, retry, State.RETRY)
    for task_id in (member, retry):
        assert running.run_command("task", *words, task_id).returncode == 0
        assert not is_stored(tasks, task_id)
    ended = running.script(f"found = [outcome(app.AsyncResult(id)) for id in {[member, retry, callback]}]")
    assert ended == [["REVOKED", "TaskRevokedError"]] * 2 + [["FAILURE", "ChordError"]]
    assert wait_until(lambda: running.notes("task_revoked", retry)) == ["revoked"]
    running.script(f"record.apply_async(task_id={retry!r})")  # unlike `revoke`, it leaves the id usable
    wait_until(lambda: running.ledger.starts()[retry] == 2)


def test_celery_learns_of_a_purge_with_revoke(running):
    task_id = running.script("found = total.apply_async([[]], countdown=3600).id")
    purge = ("queue", "purge", "celery", "--kind", "shop.total", "--state", "scheduled", "--revoke", "--yes")
    assert running.run_command(*purge).returncode == 0
    assert running.script(f"found = outcome(app.AsyncResult({task_id!r}))[0]") == "REVOKED"


def test_a_task_that_no_worker_can_read_is_reported_too(running, tasks):
    ids = running.script("""
        unknown = app.send_task("shop.removed", countdown=3600)
        found = [unknown.id, echo.apply_async(serializer="pickle", countdown=3600).id]
    """)
    tasks.delete_tasks("celery", ids)
    assert running.script(f"found = [outcome(app.AsyncResult(id))[0] for id in {ids}]") == ["REVOKED"] * 2


def test_a_revocation_lasts_beyond_the_time_at_which_its_task_is_due(running, redis):
    ids = running.script(f"""
        app.control.revoke("sent later")
        results = [record.apply_async(countdown=45 * {DAY_S}, task_id=id) for id in ("sent later", None)]
        results.append(record.apply_async(countdown=60))
        app.control.revoke([result.id for result in results[1:]])
        found = [result.id for result in results]
    """)
    days = [round(redis.ttl(Namespace(running.namespace).revoked(id_)) / DAY_S) for id_ in ids]
    assert days == [75, 75, 30]
