"""Runs an application in a daemon, and calls its handlers."""

from tests.support.waiting import LONG_S, wait_until


class Application:
    """A daemon and a client for it."""

    def __init__(self, daemon, client):
        self.daemon = daemon
        self.client = client

    def enqueue(self, kind, args=None, **options):
        return self.client.enqueue(kind, args, **{"retention": "1h", "max_retry": 0, **options})

    def backlog(self, kinds, count):
        """Enqueues ``count`` tasks of each kind, alternating the kinds; each gets its number as argument."""
        options = {"retention": "1h", "max_retry": 0}
        return self.client.enqueue_many([(kind, n, options) for n in range(count) for kind in kinds])

    def result(self, info):
        return self.client.result(info, timeout=LONG_S)

    def call(self, kind, args=None):
        return self.result(self.enqueue(kind, args))

    def notes(self, what):
        return [entry.note for entry in self.daemon.ledger.entries(what)]

    def wait_logged(self, event):
        return wait_until(lambda: self.daemon.log_records(event), what=event)[0]
