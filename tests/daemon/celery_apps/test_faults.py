"""600 tasks in each kind of pool, while workers and daemons are killed, reloaded and stopped.

The pool with greenlets also has its tasks end while Redis restarts.

``pytest -rP`` shows the figures of each run.
"""

import os
import random
import signal
import time
from collections import Counter
from contextlib import contextmanager, suppress

import pytest

from tests.support.apps.celery_deployment import GREEN, OnChronosd
from tests.support.waiting import LONG_S, wait_until

POOLS = {
    "prefork": {"workers": 4},
    "prefork-with-overlap": {"workers": 4, "overlap_workers": True},
    "solo": {"worker_pool": "solo", "workers": 1, "concurrency": 1},
    "threads": {"worker_pool": "threads", "workers": 1, "concurrency": 4},
    "greenlets": {"workers": 1, "concurrency": 10, **GREEN},
}

TASKS = """
import fcntl, itertools
from contextlib import suppress

def take_slot():
    '''Locks the first free file, so that its number never exceeds the number of running tasks.'''
    for number in itertools.count(1):
        file = open(f"slot-{number}", "w")
        with suppress(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return number, file
        file.close()

def work(self):
    number, file = take_slot()
    with file:
        note("start", self.request.id, number)
        time.sleep(0.05)
        with suppress(FileNotFoundError):
            gate = os.readlink("gate")
            note(gate, self.request.id)
            wait_for_file(gate)
    note("end", self.request.id)
    return 1

early = app.task(work, bind=True, name="early")
late = app.task(work, bind=True, name="late", acks_late=True)
"""

BATCH = """
found = {}
for _ in range(2):
    found |= {task.delay().id: task.name for task in order * 7}
    header = [early.s(), late.s(), early.s(), late.s(), early.s()]
    found |= {member.freeze().id: member.task for member in header}
    found[chord(header)(early.si()).id] = "callback"
"""

SUCCEEDED, LOST = ("SUCCESS", 1), ("FAILURE", "WorkerLostError")


def kill_one_of(pids):
    with suppress(ProcessLookupError):
        os.kill(random.choice(pids), signal.SIGKILL)


class Faults:
    """Each fault sends 40 tasks first, so that it meets a busy daemon."""

    def __init__(self, daemon, keys, server):
        self.daemon = daemon
        self._server = server
        self.size = keys["workers"] * keys.get("concurrency", 1)
        self.kinds = {}
        """The kind of each task that has been sent."""
        self.cut_off = []
        """Tasks that a kill has certainly hit."""
        self._overlaps = keys.get("overlap_workers", False)

    def outcomes(self):
        """Waits until the backend has an outcome for each task."""
        found = self.daemon.script(f"found = [outcome(app.AsyncResult(x)) for x in {list(self.kinds)!r}]")
        return dict(zip(self.kinds, map(tuple, found), strict=True))

    def _get_busy(self):
        with self._full_slots():
            pass
        time.sleep(random.uniform(0, 0.3))

    @contextmanager
    def _full_slots(self, order="early, late"):
        """Yields the tasks that occupy all slots until the block ends."""
        ledger, link, gate = self.daemon.ledger, self.daemon.directory / "gate", f"gate-{len(self.kinds)}"
        link.symlink_to(gate)
        self.kinds |= self.daemon.script(f"order = [{order}]\n{BATCH}")
        wait_until(lambda: len(ledger.entries(gate)) >= self.size)
        yield [entry.id for entry in ledger.entries(gate)]
        link.unlink()
        link.with_name(gate).touch()

    def kill_worker(self):
        self._get_busy()
        kill_one_of(wait_until(self.daemon.worker_pids))

    def kill_daemon(self, order):
        self.outcomes()  # so that `order` decides which task a single slot has
        with self._full_slots(order) as held:
            self.daemon.kill()
        self.cut_off += held
        self.daemon.start()

    def stop(self):
        self._get_busy()
        assert self.daemon.stop() == 0
        self.daemon.start()

    def reload(self, *, kills=False):
        """The old tasks outlast the moment at which new workers could start further tasks."""
        daemon = self.daemon
        with self._full_slots():
            old_workers, revision = daemon.worker_pids(), daemon.ask("status")["revision"]
            daemon.read_notifications().clear()
            daemon.send(signal.SIGHUP)
            daemon.wait_notified("READY=1" if self._overlaps else "RELOADING=1")
            time.sleep(3)
            if kills:
                kill_one_of(old_workers)
            elif self._server:
                self._server.kill()
        if self._server and not kills:
            time.sleep(2)
            self._server.start(LONG_S)
        daemon.wait_notified("READY=1")
        assert daemon.ask("status")["revision"] == revision + 1


@pytest.fixture
def restarted(request, keys):
    """The server that is restarted, if any. It is not Celery's result backend."""
    return request.getfixturevalue("fresh_server") if keys.get("worker_pool") == "gevent" else None


@pytest.fixture
def daemon(tmp_path, redis_url, namespace, keys, restarted):
    options = {"redis_url": restarted.url if restarted else redis_url, "backend_url": redis_url}
    options |= {"namespace": namespace, "max_crashes": 20, "retry": {"base": "10ms"}}
    with OnChronosd(tmp_path, TASKS, **options, **keys) as deployment:
        yield deployment.start()


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("keys", POOLS.values(), ids=POOLS)
def test_600_tasks_end_in_the_backend_through_kills_reloads_and_stops(daemon, keys, restarted):
    faults = Faults(daemon, keys, restarted)
    for order in ("early, late", "late, early", "early, late"):
        faults.kill_daemon(order)
        faults.kill_worker()
        faults.reload()
        faults.stop()
        faults.reload(kills=True)

    kinds, outcomes, starts = faults.kinds, faults.outcomes(), daemon.ledger.starts()
    totals = Counter((kinds[task], outcome) for task, outcome in outcomes.items())
    repeated = Counter(kinds[task] for task, count in starts.items() if count > 1)
    at_once = max(int(entry.note) for entry in daemon.ledger.entries("start"))
    print(f"outcomes: {dict(totals)}; started again: {dict(repeated)}; at once: {at_once} of {faults.size}")

    assert len(outcomes) == 600
    assert set(totals) <= {
        ("late", SUCCEEDED),
        *(("early", outcome) for outcome in (SUCCEEDED, LOST)),
        *(("callback", outcome) for outcome in (SUCCEEDED, LOST, ("FAILURE", "ChordError"))),
    }
    assert {task for task in outcomes if outcomes[task] == SUCCEEDED} <= set(daemon.ledger.ends())
    assert set(repeated) == {"late"}
    assert at_once == faults.size
    cut_off = {(kinds[task], outcomes[task], starts[task] > 1) for task in faults.cut_off}
    assert cut_off == {("early", LOST, False), ("late", SUCCEEDED, True)}
