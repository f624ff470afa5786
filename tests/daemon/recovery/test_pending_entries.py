"""The pending list: who owns an entry, and for how long."""

import os
import signal
import socket
import time
from collections import Counter
from itertools import pairwise
from pathlib import Path

import pytest

from chronosd import Client
from chronosd.supervisor.processes.run_directory import RunDirectory
from tests.support.daemons.daemon import MakeDaemon
from tests.support.processes import wait_gone
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import wait_until

LEASES = {"recover_min_idle": "1s", "heartbeat_interval": "300ms", "recover_interval": "300ms"}


def test_tasks_in_a_row_of_one_slot_run_once_each(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    """Ten tasks were fetched for one free slot; those at the end of the local buffer grew older than a lease,
    were claimed by another process, and ran twice."""
    one = daemon(workers=1, concurrency=1, **LEASES).start()
    ids = Counter(info.id for info in client.enqueue_many([("count", {"sleep": 0.6})] * 5))
    queue.wait_finished()
    assert one.ledger.starts() == one.ledger.ends() == ids
    marks = [(e.at_ns, e.what) for e in one.ledger.entries()]
    assert all(before[1] != after[1] for before, after in pairwise(sorted(marks))), "two ran at once"
    assert one.stop() == 0


@pytest.mark.parametrize("how", ["XDEL", "XTRIM"])
def test_a_pending_entry_whose_body_is_gone_is_cleared_and_told_once(
    daemon: MakeDaemon, client: Client, queue: QueueView, how: str
) -> None:
    """The entry came back from the pending list with null fields, and the loop that read it broke on them,
    over and over; no other task was recovered any more."""
    one = daemon(workers=1, concurrency=4, **LEASES).start()
    ghost = client.enqueue("count", {"sleep": 30}).id
    wait_until(lambda: ghost in one.ledger.starts(), what="its start")
    ((entry, _),) = queue.redis.xrange(queue.keys.stream)
    if how == "XDEL":
        queue.redis.xdel(queue.keys.stream, entry)
    else:
        queue.redis.xtrim(queue.keys.stream, maxlen=0, approximate=False)
    others = Counter(info.id for info in client.enqueue_many([("count", {"sleep": 0.5})] * 3))
    wait_until(lambda: set(others) <= set(one.ledger.starts()), what="its neighbours")
    (pid,) = one.worker_pids()
    os.kill(pid, signal.SIGKILL)
    wait_gone([pid])
    wait_until(lambda: set(others) <= set(one.ledger.ends()), what="the others' end")
    wait_until(lambda: queue.pending() == 0, what="an empty list of pending entries")
    # by the settlement, or before it by the recoverer's first look
    wait_until(lambda: '"dropped":1' in one.log_text(), what=f"a word of it: {one.log_tail()}")
    more = client.enqueue("count", {}).id
    wait_until(lambda: one.ledger.ends()[more], what="the next one")
    counted = [record["dropped"] for record in one.log_records() if record.get("dropped")]
    assert counted == [1], "cleared once, and said so"
    assert "Traceback" not in one.log_text()
    assert one.stop() == 0


def test_two_daemons_that_look_the_same_from_inside_have_other_names(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In containers every daemon was process 1 on the same host name; two of them took each other's entries
    for their own."""
    monkeypatch.setattr(socket, "gethostname", lambda: "worker")
    monkeypatch.setattr(os, "getpid", lambda: 1)
    monkeypatch.setattr(time, "time", lambda: 1_700_000_000.0)
    both = [RunDirectory.create(tmp_path) for _ in range(2)]
    assert both[0].consumer(0, 1) != both[1].consumer(0, 1)
    assert both[0].recoverer != both[1].recoverer
    for one in both:
        one.remove()
