"""A daemon on a server that allows few connections."""

import json
import re

import pytest

from chronosd import Client
from tests.support.servers.plain_client import connect
from tests.support.servers.tls import CERTIFICATE, TlsEnd, proxy_without_server, tls_server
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


def unavailable(one):
    findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
    return [finding for finding in findings if finding["code"] == "redis-unavailable"]


def test_doctor_names_the_options_that_accept_a_self_signed_certificate(daemon, redis_url):
    with TlsEnd(redis_url) as end:
        (finding,) = unavailable(daemon(redis_url=end.url()))
        for option in ("ssl_ca_certs=FILE", "ssl_cert_reqs=none"):
            assert option in finding["remedy"]
            assert option not in finding["problem"]
            assert not unavailable(daemon(redis_url=end.url(option.replace("FILE", str(CERTIFICATE)))))


def test_doctor_names_both_causes_of_a_closed_handshake_with_their_remedies(daemon):
    with proxy_without_server() as port:
        (finding,) = unavailable(daemon(redis_url=f"rediss://127.0.0.1:{port}"))
    assert re.search("max number of clients.*proxy", finding["problem"])
    assert re.search("maxclients.*proxy", finding["remedy"])
