"""Leaves idle handler threads in a worker, to test that its stack dumps omit them."""

from tests.support.waiting import wait_until


def leave_idle_threads(daemon, client):
    """Runs three tasks of the kind ``sync`` at the same time, and waits until they are completed."""
    tasks = client.enqueue_many([("sync", {"until": "idle"}, {"retention": "1h"})] * 3)
    wait_until(lambda: all(daemon.ledger.starts()[task.id] for task in tasks), what="three threads")
    (daemon.directory / "idle").touch()
    for task in tasks:
        wait_until(lambda task=task: next(client.watch(task))[0].label == "completed", what="their end")
