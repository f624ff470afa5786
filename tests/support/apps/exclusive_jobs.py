"""Tasks that notice, by a file lock, if they run twice at once. Their files are beside the ledger."""

import fcntl
import time

from chronosd import Chain, Interrupted, current_task, handler
from tests.support.apps.ledger import Ledger


def note(what, task_id):
    ledger = Ledger.of_environment()
    ledger.write(what, task_id)
    ledger.close()


def run_alone(task_id, until="", lock=""):
    """Runs until the file ``until`` exists, and notes "overlap" if another run holds the lock.

    The lock is the task's own, unless ``lock`` names one that several tasks share.
    """
    directory = Ledger.of_environment().path.parent
    with open(directory / f"{lock or task_id}.lock", "w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            note("overlap", task_id)
        note("start", task_id)
        while not (directory / until).exists():
            time.sleep(0.05)
        note("end", task_id)
    return "done"


@handler("job", retention="1h")
def job(until: str = "", lock: str = ""):
    return run_alone(current_task().id, until, lock)


@handler("tick")
def tick():
    note("tick", current_task().queue)


@handler("order")
def order(child_queue: str):
    task = current_task()
    task.step("charge", note, "payment", "charge")
    try:
        task.run("ship", Chain().then("tick", queue=child_queue))
    except Interrupted:
        task.step("refund", note, "payment", "refund")
        raise
