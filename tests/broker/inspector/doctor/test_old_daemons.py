"""``doctor`` names the daemons of 4.0.0 that serve a queue with a burst."""

import pytest

from chronosd.broker import server
from chronosd.broker.admin.daemons import Daemon, publish_daemon
from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.inspector import Expected
from tests.support.queues.indexed import Indexed
from tests.support.rigs.config_text import read

BURST = {"rate_limit": "30000/m", "burst": 15_000}
REPORTED = [("q", "daemon a-1 (4.0.0) ignores `burst`")]


@pytest.fixture
def announce(bench, inspector):
    bench.redis.sadd(bench.namespace.queues, "q")
    at = inspector.server_time() + 3600  # so that no daemon vanishes during the test

    def announce(name, version="4.0.0", state="running", queues=("q",), limits=None):
        bench.run(server.announce(bench.namespace, name, 30, queues, limits={"q": limits}))
        members = bench.redis.zrange(bench.namespace.daemons, 0, -1)
        bench.redis.zadd(bench.namespace.daemons, dict.fromkeys(members, at))
        daemon = Daemon(name, state, version=version, queues=queues, at=at, hostname=name)
        bench.run(publish_daemon(bench.namespace, daemon))

    return announce


def ignored(inspector, expected=None):
    findings = inspector.examine(expected=expected).findings
    return [(one.queue, one.problem.split(", which")[0]) for one in findings if one.code == "option-ignored"]


def test_a_keys_own_burst_is_reported_even_if_all_daemons_are_old(announce, client, inspector):
    announce("a-1")
    client.limit_key("q", "acme", rate_limit="30000/m")
    assert ignored(inspector) == []
    client.limit_key("q", "acme", **BURST)
    assert ignored(inspector) == REPORTED
    announce("b-1")
    assert ignored(inspector) == [("q", "daemons a-1 (4.0.0), b-1 (4.0.0) ignore `burst`")]


@pytest.mark.parametrize("section", ["{%s}", "{per_key: {%s}}", "{per_kind: {k: {%s}}}"])
def test_a_burst_in_the_configuration_is_reported(announce, inspector, section):
    def expected(settings):
        return Expected.of(read(f"handlers: {{k: 'm:f'}}\nqueues: {{q: {section % settings}}}"))

    announce("a-1")
    assert ignored(inspector, expected("rate_limit: 9/s")) == []
    assert ignored(inspector, expected("rate_limit: 9/s, burst: 5")) == REPORTED


def test_a_stored_burst_is_reported(announce, bench, inspector):
    announce("a-1")
    Indexed(bench).limit(**BURST)
    assert ignored(inspector) == REPORTED


def test_another_hosts_burst_is_reported_after_an_old_daemon_has_stored_its_limits(
    announce, bench, inspector
):
    announce("b-1", "5.0.0", limits=KeyLimits(KeyLimit(**BURST)))
    announce("a-1")
    Indexed(bench).limit(rate_limit="30000/m")
    assert ignored(inspector) == REPORTED


@pytest.mark.parametrize(
    "daemon",
    [
        {"version": "5.0.0"},
        {"version": "40.0.0"},
        {"state": "stopped"},
        {"state": "vanished"},
        {"queues": ()},
    ],
)
def test_other_daemons_are_not_reported(announce, client, inspector, daemon):
    announce("a-1", **daemon)
    client.limit_key("q", "acme", **BURST)
    assert ignored(inspector) == []
