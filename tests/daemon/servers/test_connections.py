"""A daemon's connections: their protocol, and what happens when they idle or go dead."""

import time
from collections import Counter

import pytest
import redis as redis_py

from chronosd import Client
from chronosd.broker.admin import inspect
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.tasks import consume, settle
from tests.support.daemons.daemon import MakeDaemon
from tests.support.queues.bench import Bench
from tests.support.queues.queue_view import QueueView
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until


@pytest.mark.parametrize("protocol", ["", "?protocol=2", "?protocol=3"])
def test_replies_mean_the_same_whatever_protocol_the_url_asks_for(
    bench: Bench, bench_url: str, protocol: str
) -> None:
    """A stream read answers with a list of pairs or with a map, with nothing or with an empty one, by
    protocol and by what there is; parsers broke when the protocol changed under them."""
    separator = "&" if "?" in bench_url else "?"
    runner = SyncRunner(bench_url + protocol.replace("?", separator), timeout_s=LONG_S)
    bench.group()
    queue = bench.queue
    assert runner.run(consume.block([queue], "c", 1)) == []
    assert runner.run(consume.fetch(queue, "c", 5)).tasks == []
    assert runner.run(settle.read_pending(queue, "c")) == []
    bench.add("a", "b")
    ((_, entry),) = runner.run(consume.block([queue], "c", 1000))
    fetched = runner.run(consume.fetch(queue, "c", 5, [entry])).tasks
    assert [task.task_id for task in fetched] == ["a", "b"]
    assert [row.task_id for row in runner.run(settle.read_pending(queue, "c"))] == ["a", "b"]
    assert runner.run(consume.pending_for(queue, "c")) == [task.entry for task in fetched]
    stats = runner.drive(inspect.queue_stats(queue))
    assert (stats.pending, stats.active) == (0, 2)
    runner.close()


def test_an_idle_daemon_neither_reconnects_nor_says_anything(
    daemon: MakeDaemon, redis: redis_py.Redis, queue: QueueView
) -> None:
    """A blocking read as long as the client's own timeout: every idle poll was an error and a new connection,
    all night long."""
    one = daemon(workers=1).start()

    def connections() -> set[str]:
        return {c["id"] for c in redis.client_list() if c["name"].startswith("chronosd:")}

    # the one for cycles, and the one that blocks
    wait_until(lambda: queue.owners() and len(connections()) == 2, what="a worker that waits")
    one.ask("status")  # the supervisor has logged its start
    settled_at = time.monotonic()
    before, said = connections(), one.log_text()
    wait_until(lambda: time.monotonic() > settled_at + 3.2, what="three blocking reads")
    assert connections() == before
    assert one.log_text() == said
    assert one.stop() == 0


def test_a_line_that_goes_dead_without_a_word_is_noticed_and_what_came_meanwhile_runs(
    daemon: MakeDaemon, client: Client, proxy: Proxy, queue: QueueView
) -> None:
    """A half-open connection: the blocking read never returned, the process was up for hours, consumed
    nothing and said nothing."""
    one = daemon(redis_url=proxy.url, workers=2).start()
    proxy.mode = "mute"
    ids = Counter(info.id for info in client.enqueue_many([("count", {})] * 100))
    wait_until(
        lambda: any("redis unavailable" in said for said in one.read_notifications()),
        what="the status that tells it",
    )
    assert one.ledger.starts() == Counter()
    proxy.mode = "pass"
    healed_at = time.monotonic()
    queue.wait_finished()
    print(f"100 tasks done {time.monotonic() - healed_at:.1f} s after the line was mended")
    assert one.ledger.starts() == one.ledger.ends() == ids
    wait_until(lambda: "away" not in one.read_notifications()[-1], what="the status that it is over")
    assert one.stop() == 0
