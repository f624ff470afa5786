"""Leases are renewed for as long as their tasks run."""

import base64
import json
import signal
import time
from collections import Counter

from chronosd import Client
from tests.support.daemons.daemon import MakeDaemon
from tests.support.queues.queue_view import QueueView
from tests.support.waiting import wait_until

LEASE_S = 1.5
LEASES = {"recover_min_idle": "1500ms", "heartbeat_interval": "300ms", "recover_interval": "300ms"}


def test_leases_are_renewed_while_the_daemon_drains(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    """The heartbeat stopped at the shutdown while handlers drained: after one lease another server ran the
    same task beside them."""
    leaving = daemon(workers=1, **LEASES).start()
    ids = Counter(client.enqueue(kind, {"sleep": 4.0}).id for kind in ("count", "sync"))
    wait_until(lambda: leaving.ledger.starts() == ids, what="both running")
    leaving.send(signal.SIGTERM)
    rival = daemon(workers=2, **LEASES).start()
    assert leaving.wait() == 0
    assert leaving.ledger.ends() == ids
    queue.wait_finished()
    assert rival.ledger.starts() == Counter()
    assert rival.stop() == 0


def test_the_end_of_one_run_does_not_end_the_heartbeat_of_another_of_the_same_id(
    daemon: MakeDaemon, client: Client, queue: QueueView
) -> None:
    """Runs were tracked by task id: of two with one id (a producer had overwritten the first) the end of one
    stopped the other's heartbeat, and it was taken over and ran a third time."""
    one = daemon(workers=1, **LEASES).start()
    task_id = client.enqueue("count", {"until": "go"}, task_id="twice").id
    wait_until(lambda: one.ledger.starts()[task_id] == 1, what="its first run")
    # what chronos-go's producer does: it overwrites the hash and adds an entry, whatever runs
    message = json.loads(queue.field(task_id, "msg") or b"{}")
    message["payload"] = base64.b64encode(b'{"until":"later"}').decode()
    queue.redis.hset(queue.keys.task(task_id), mapping={"msg": json.dumps(message), "state": "1"})
    queue.redis.xadd(queue.keys.stream, {"task_id": task_id})
    wait_until(lambda: one.ledger.starts()[task_id] == 2, what="its second run")
    rival = daemon(workers=1, **LEASES).start()
    (one.directory / "go").touch()
    wait_until(lambda: one.ledger.ends()[task_id] == 1, what="the end of the first")
    time.sleep(2 * LEASE_S)  # in which the rival would take over the second
    (one.directory / "later").touch()
    wait_until(lambda: queue.entries() == 0, what="an empty stream")
    starts = one.ledger.starts() + rival.ledger.starts()
    assert starts == one.ledger.ends() + rival.ledger.ends()
    assert starts[task_id] == 2, "once for each time it was enqueued"
    assert queue.bodies() == set()
    assert [one.stop(), rival.stop()] == [0, 0]
