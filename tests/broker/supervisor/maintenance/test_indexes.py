"""Daemons with different files agree on the limits per key; the supervisor's loop over indexed queues."""

from types import SimpleNamespace

import pytest

from chronosd.broker.tasks.holds import end_holds
from chronosd.config.schema import QueueConfig
from chronosd.supervisor.maintenance import indexes
from chronosd.supervisor.maintenance.forwarder import Forwarder
from chronosd.supervisor.maintenance.indexes import ABANDONED_S, HEAD_START_S, Indexes
from chronosd.supervisor.maintenance.sleep import never
from tests.support.queues.indexed import Indexed

ONE, TWO = ({"per_key": {"max_in_flight": most}} for most in (1, 2))
DIFFER = "limits in Redis differ from the file, those in Redis apply"


class Hosts:
    """Supervisors of one queue, with a clock of the test's."""

    def __init__(self, q):
        self.q, self.now, self.offers, self.paused, self.warnings = q, 0.0, [], set(), []

    def start(self, is_serving=lambda: True, sleeps=never, defers=False, **settings):
        host = Indexes(
            self.q.bench.namespace,
            self.offers.append,
            lambda: self.paused,
            lambda: self.now,
            is_serving=is_serving,
            sleeps=sleeps,
            defers=defers,
        )
        self.reload(host, **settings)
        return host

    def reload(self, host, **settings):
        host.apply({"q": QueueConfig(**settings)})
        self.run(1, host)

    def run(self, seconds, *hosts):
        """Returns the limit of a key after each pass."""
        seen = []
        for _ in range(int(seconds)):
            self.now += 1
            for host in hosts:
                self.q.bench.runner.drive(Forwarder([self.q.queue], 1, on_index=host.note_index).run_once())
                assert not self.q.bench.runner.drive(host.run_once()).errors
                seen.append(self.stored)
        return seen

    @property
    def stored(self):
        text = self.q.redis.hget(self.q.queue.flow, "limits")
        return text and int(text.removeprefix(b'{"per_key":{"max_in_flight":').rstrip(b"}"))


@pytest.fixture
def hosts(bench, monkeypatch):
    found = Hosts(Indexed(bench))
    log = SimpleNamespace(info=lambda *_, **__: None, warning=lambda event, **_: found.warnings.append(event))
    monkeypatch.setattr(indexes, "log", log)
    return found


def test_the_newest_file_wins_until_its_daemon_is_gone(hosts):
    old, new = hosts.start(**ONE), hosts.start(**TWO)
    assert set(hosts.run(3 * ABANDONED_S, old, new)) == {2}
    assert hosts.warnings == [DIFFER]
    assert set(hosts.run(ABANDONED_S - 10, old)) == {2}
    assert hosts.run(15, old)[-1] == 1


def test_a_daemon_without_limits_keeps_those_of_others_and_deletes_abandoned_ones(hosts):
    limited, plain = hosts.start(**ONE), hosts.start()
    assert set(hosts.run(2 * ABANDONED_S, limited, plain)) == {1}
    assert hosts.warnings == [DIFFER]
    assert hosts.run(ABANDONED_S + 5, plain)[-1] is None
    assert not hosts.q.redis.exists(*hosts.q.index_keys)


@pytest.mark.parametrize(("others", "stored"), [({}, None), (ONE, 1)])
def test_a_daemon_stores_its_limits_only_when_its_start_has_succeeded(hosts, others, stored):
    hosts.start(**others)
    is_serving = False
    host = hosts.start(lambda: is_serving, **TWO)
    assert set(hosts.run(2 * ABANDONED_S, host)) == {stored}
    assert host.needs_head_start
    is_serving = True
    assert hosts.run(1, host) == [2]
    assert not host.needs_head_start
    assert hosts.warnings == []


def test_a_worker_deletes_the_limits_of_a_stopped_daemon_only_if_told_to(hosts):
    hosts.start(**ONE)
    assert set(hosts.run(2 * ABANDONED_S, hosts.start(defers=True))) == {1}
    assert hosts.run(ABANDONED_S + 5, hosts.start(defers=True, per_key={}))[-1] is None


def test_a_draining_daemon_keeps_its_limits_alive_but_replaces_no_others(hosts):
    is_serving = True
    draining, plain = hosts.start(lambda: is_serving, **ONE), hosts.start()
    is_serving = False
    assert set(hosts.run(2 * ABANDONED_S, draining, plain)) == {1}
    hosts.start(**TWO)
    assert set(hosts.run(2 * ABANDONED_S, draining)) == {2}


def test_the_limits_of_a_sleeping_queue_are_renewed_so_that_no_other_host_deletes_them(hosts):
    sleeping, plain = hosts.start(sleeps=lambda name, since: True, **ONE), hosts.start()
    assert set(hosts.run(3 * ABANDONED_S, sleeping, plain)) == {1}


def test_an_outage_does_not_make_limits_look_abandoned(hosts):
    limited, plain = hosts.start(**ONE), hosts.start()
    hosts.now += 10 * ABANDONED_S
    assert set(hosts.run(3, plain, limited)) == {1}


def test_a_reload_that_removes_limits_deletes_them_and_another_host_stores_its_own(hosts):
    other, host = hosts.start(**ONE), hosts.start(**TWO)
    hosts.reload(host)
    assert hosts.stored is None
    assert hosts.run(2, other)[-1] == 1


@pytest.mark.parametrize("damage", ["lost", "invalid", "wrong type"])
def test_limits_that_redis_has_lost_are_stored_again(hosts, damage):
    host, redis, flow = hosts.start(**ONE), hosts.q.redis, hosts.q.queue.flow
    redis.delete(flow)
    if damage == "invalid":
        redis.hset(flow, "limits", '{"per_key":{"rate_limit":"fast"}}')
    elif damage == "wrong type":
        redis.set(flow, "x")
    for _ in range(2):
        hosts.q.bench.runner.drive(host.run_once())
    assert hosts.stored == 1


def test_tasks_that_may_start_are_offered_unless_the_queue_is_paused(hosts):
    hosts.q.add("a1", "a2", "a3", "b1")
    hosts.paused.add("q")
    host = hosts.start(**TWO)
    assert hosts.offers == []
    hosts.paused.clear()
    hosts.run(1, host)
    assert hosts.offers == [{"q": 3}]
    hosts.q.fetch()
    hosts.run(1, host)
    assert hosts.offers == [{"q": 3}]


def test_a_backlog_is_indexed_without_pauses(hosts):
    hosts.q.add(*(f"a{i}" for i in range(1200)))
    host = hosts.start()
    assert [hosts.q.bench.runner.drive(host.run_once()).next_in_s == 0 for _ in range(2)] == [True, False]
    assert hosts.q.redis.zcard(hosts.q.queue.waiting) == 1200
    assert not host.needs_head_start


def test_workers_wait_for_the_index_of_a_backlog_at_the_start_but_not_for_long(hosts):
    assert not hosts.start().needs_head_start
    hosts.q.add(*(f"a{i}" for i in range(1200)))
    host = hosts.start()
    assert host.needs_head_start
    hosts.now += HEAD_START_S
    assert not host.needs_head_start


def test_a_queue_without_an_index_costs_no_command(hosts):
    host = hosts.start()
    hosts.q.add("a1")
    hosts.run(1, host)
    hosts.q.drain()
    hosts.run(1, host)
    with pytest.raises(StopIteration):
        next(host.run_once())


def test_parked_tasks_are_not_offered(hosts, bench):
    hosts.q.add("a1", "b1")
    hosts.q.hold("mail:send")
    assert hosts.q.fetch() == []
    host = hosts.start()
    assert hosts.offers == []
    bench.runner.drive(end_holds(bench.queue))
    hosts.run(1, host)
    assert hosts.offers == [{"q": 2}]
