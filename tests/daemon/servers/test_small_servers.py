"""A daemon on a server that allows few connections."""

import json

from chronosd import Client
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    from chronosd import handler

    @handler("part", max_retry=0)
    def part(): ...

    @handler("fan", max_retry=0)
    def fan():
        for _ in range(10):
            part.enqueue()
"""


def test_sync_tasks_that_enqueue_leave_room_for_other_clients(daemon, fresh_server, namespace):
    keys = {"handlers": ["handlers"], "workers": 2, "concurrency": 64, "log": {"format": "json"}}
    one = daemon(handlers=HANDLERS, config=keys, redis_url=fresh_server.url)
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue_many([("fan", {}, {"max_retry": 0})] * 300)
    with connect(fresh_server.url) as redis:
        redis.config_set("appendfsync", "no")
        redis.config_set("maxclients", 30)
        one.start()
        wait_until(lambda: not redis.xlen(f"{namespace}:{{default}}:stream"))
        assert redis.zcard(f"{namespace}:{{default}}:archived") == 0
        assert "findings" in json.loads(one.run_command("doctor", "--json").stdout)
        assert redis.info("stats")["rejected_connections"] == 0
        wait_until(lambda: redis.info("clients")["connected_clients"] <= 10)
