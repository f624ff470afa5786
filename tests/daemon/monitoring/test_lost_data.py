"""A loss of Redis's data shows in the metrics and the log, although no task was active."""

from contextlib import closing

from chronosd import Client
from tests.support.interfaces.scrape import address, scrape, total
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

LOSSES = "chronos_data_losses_total"


def test_a_flush_of_delayed_tasks_is_counted_and_logged(daemon, fresh_server):
    one = daemon(redis_url=fresh_server.url, namespace="shop", http={"listen": "127.0.0.1:0"}).start()
    with Client(fresh_server.url, namespace="shop", timeout=LONG_S) as client:
        client.enqueue_many([("send", {}, {"delay": "1h"})] * 50)
    url = address(one)
    wait_until(lambda: scrape(url).get((LOSSES, frozenset())) == 0)  # increase() needs the zero
    with closing(connect(fresh_server.url)) as redis:
        redis.flushdb()
    wait_until(lambda: total(scrape(url), LOSSES))
    wait_until(lambda: one.log_records("redis lost data, so tasks may be gone"))
