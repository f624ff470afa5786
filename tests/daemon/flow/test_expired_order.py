"""An ordered key whose backlog has expired, with workers that compete for it."""

from datetime import UTC, datetime

from chronosd import Client, Inspector
from tests.support.waiting import LONG_S, wait_until


def test_an_expired_backlog_is_run_again_in_its_order(daemon, redis_url, namespace):
    host = daemon(workers=2, queues={"default": {"per_key": {"ordered": True}}})
    options = {"key": "a", "expires": datetime(2020, 1, 1, tzinfo=UTC)}
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        ids = [info.id for info in client.enqueue_many([("count", {}, options)] * 300)]
        inspector = Inspector.sharing(client)
        host.start()
        wait_until(lambda: inspector.queue_stats("default").archived == 300, what="the expiry")
        assert inspector.run_all("default", include_decisions=True).moved == 300
        wait_until(lambda: len(host.ledger.starts()) == 300, what="their runs")
    assert list(host.ledger.starts()) == ids
