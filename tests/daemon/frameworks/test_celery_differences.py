"""Where a task that is ported by the recipes of the page "celery-porting" must behave as on Celery."""

import os
import signal

import pytest

from chronosd import TaskFailed
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

PROBES = """
def note(word):
    with open("notes", "a") as file:
        print(word, file=file)

@celery_task
def postpone():
    note("attempt")
    raise RetryIn(0.01)

@celery_task
@at_most_once
def send_mail(postponements: int):
    note("attempt")
    if current_task().retried < postponements:
        raise RetryIn(0.01)
    note("sent")
    time.sleep(600)

@celery_task
def sign_up():
    return add.enqueue(2, 3).id

@celery_task
async def sign_up_async():
    return (await add.aenqueue(2, 3)).id

def parse_invoice():
    raise ValueError("no total")

@celery_task
def bill():
    parse_invoice()
"""


@pytest.fixture
def app(project):
    def unnamed(language):
        return [block for block in blocks("celery-porting", language) if not block.startswith("# ")]

    app = project("celery-porting", unnamed("yaml"))
    app.append("app/tasks.py", "\n".join([*unnamed("python"), PROBES]))
    app.append("notes", "")
    app.daemon.start()
    return app


def evaluate(app, expression):
    """What a program of the application prints for it."""
    return app.python("-c", f"from app.tasks import *; print({expression})").strip()


def notes(app):
    return (app.daemon.directory / "notes").read_text().split()


def attempts_on_celery():
    """How often a task with Celery's defaults starts if it always calls `self.retry`."""
    from celery import Celery

    attempts = []
    with Celery(broker="memory://", set_as_current=False, fixups=[]) as celery:

        @celery.task(bind=True, shared=False)
        def postpone(self):
            attempts.append(self.request.retries)
            raise self.retry(countdown=0)

        postpone.apply()
    return len(attempts)


def test_a_task_has_as_many_attempts_as_on_celery(app, client):
    task_id = evaluate(app, "postpone.enqueue().id")
    with pytest.raises(TaskFailed):
        client.result(task_id, timeout=LONG_S)
    assert notes(app) == ["attempt"] * attempts_on_celery()


def test_a_task_can_react_to_its_last_attempt(app, client, inspector):
    task_id = evaluate(app, "deliver.enqueue().id")
    assert client.result(task_id, timeout=LONG_S) == "undeliverable"
    assert inspector.find_task(task_id).message.retried + 1 == attempts_on_celery()


def test_a_task_with_a_marker_is_retried_on_request_but_not_after_a_kill(app, client):
    task_id = evaluate(app, "send_mail.enqueue(2).id")
    wait_until(lambda: "sent" in notes(app) or client.status(task_id).done)
    for pid in app.daemon.worker_pids():
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: client.status(task_id).done or notes(app).count("sent") > 1)
    assert notes(app) == ["attempt", "attempt", "attempt", "sent"]
    assert "an earlier attempt was interrupted" in client.status(task_id).error


@pytest.mark.parametrize("function", ["sign_up", "sign_up_async"])
def test_the_tasks_that_an_applied_handler_enqueues_run(app, client, function):
    task_id = evaluate(app, f"apply({function}.bind()).result.decode()").strip('"')
    assert client.result(task_id, timeout=LONG_S) == 5


def test_the_replacement_that_the_error_of_apply_names_enqueues_too(app, client):
    program = """
import chronosd.testing
from app.tasks import sign_up
try:
    sign_up.apply()
except AttributeError as error:
    print(eval(str(error).partition(", or ")[2].replace("...", "")).result.decode())
"""
    assert client.result(app.python("-c", program).strip('"\n'), timeout=LONG_S) == 5


def test_the_report_of_a_failure_has_the_traceback(app):
    evaluate(app, "bill.enqueue()")

    def reports():  # the manual's own handler claims the records of this logger
        text = (app.daemon.directory / "audit.log").read_text()
        return text.split("app.tasks.bill failed with")[1:] if text.endswith("\n") else []

    (report,) = wait_until(reports)
    assert "ValueError: no total" in report
    assert "in parse_invoice" in report
