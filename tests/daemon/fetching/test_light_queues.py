"""A queue with a low weight is served beside the others."""

from collections.abc import Callable

from chronosd import Client
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.daemons.wakeups import wait_for_wakeup
from tests.support.servers.monitor import Monitor
from tests.support.waiting import wait_until


def test_an_idle_worker_waits_for_work_in_all_of_its_queues(
    daemon: MakeDaemon, client: Client, redis_url: str
) -> None:
    """An idle server blocked for a second on its heaviest queue: a task of another one waited 0.9 s."""
    one = daemon(workers=1, queues={"critical": 6, "default": 3, "low": 1}).start()
    with Monitor(redis_url.removeprefix("unix://")) as seen:  # the supervisor also wakes the worker
        read, *_ = wait_until(lambda: [words for words in seen.so_far() if "BLOCK" in words])
    assert len([word for word in read if word.endswith(":stream")]) == 3
    wait_for_wakeup(redis_url, one.ledger, lambda: client.enqueue("count", {}, queue="low").id)
    assert one.stop() == 0


def test_long_tasks_of_a_light_queue_leave_slots_to_the_heavy_one(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """A hundred tasks of a minute held every slot, and an urgent one waited behind them. ``max_in_flight``
    reserves what it leaves."""
    queues = {"high": 6, "low": {"weight": 1, "max_in_flight": 2}}
    one = daemon(workers=1, concurrency=4, queues=queues).start()
    low = [client.enqueue("count", {"sleep": 600}, queue="low").id for _ in range(20)]
    wait_until(lambda: len(one.ledger.starts()) == 2, what="as many long ones as may run")
    for _ in range(3):
        urgent = client.enqueue("count", {}, queue="high").id
        wait_until(lambda: one.ledger.ends()[urgent], what="an urgent one")  # noqa: B023
    assert not one.ledger.ends().keys() & set(low), "it waited for one of them"
    assert len(one.ledger.starts().keys() & set(low)) == 2
    one.kill()


def test_a_light_queue_progresses_beside_one_that_never_empties(
    daemon: Callable[..., Daemon], client: Client
) -> None:
    """A queue that always had work starved the lighter ones."""
    one = daemon(workers=1, concurrency=2, queues={"high": 1000, "low": 1}).start()
    high = [("count", {"sleep": 0.005}, {"queue": "high"})]
    client.enqueue_many(high * 3000)
    low = client.enqueue("count", {}, queue="low").id
    wait_until(lambda: one.ledger.ends()[low], what="the light one")
    assert len(one.ledger.ends()) < 3000
    one.kill()
