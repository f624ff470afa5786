"""A daemon on a server that allows few connections."""

import json

import pytest

from chronosd import Client
from tests.support.servers.plain_client import connect
from tests.support.servers.tls import CERTIFICATE, TlsEnd, tls_server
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


@pytest.mark.servers
def test_a_daemon_starts_once_a_full_tls_server_has_room_and_doctor_names_the_cause(
    daemon, tmp_path, namespace
):
    with tls_server(tmp_path / "server") as (server, url), connect(server.url) as redis:
        with Client(url, namespace=namespace, timeout=LONG_S) as client:
            client.enqueue("fan", {})
        redis.config_set("maxclients", 1)
        with daemon(handlers=HANDLERS, config={"handlers": ["handlers"], "workers": 1}, redis_url=url) as one:
            one.start(wait=False)
            wait_until(lambda: "max number of clients" in one.log_text())
            assert "max number of clients" in one.run_command("doctor").stdout
            redis.config_set("maxclients", 20)
            wait_until(lambda: not redis.xlen(f"{namespace}:{{default}}:stream"))


def test_doctor_names_the_options_that_accept_a_self_signed_certificate(daemon, redis_url):
    def problems(query):
        output = daemon(redis_url=end.url(query)).run_command("doctor", "--json").stdout
        return [
            one["problem"] for one in json.loads(output)["findings"] if one["code"] == "redis-unavailable"
        ]

    with TlsEnd(redis_url) as end:
        (problem,) = problems("")
        for option in ("ssl_ca_certs=FILE", "ssl_cert_reqs=none"):
            assert option in problem
            assert not problems(option.replace("FILE", str(CERTIFICATE)))
