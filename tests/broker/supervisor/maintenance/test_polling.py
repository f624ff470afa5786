"""One of the daemons with the same queues polls them. The test moves the supervisors' clock."""

from pathlib import Path

import pytest

from chronosd.broker.commands import BATCH
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.keys import Namespace
from chronosd.broker.tasks import polling
from chronosd.config.load import parse
from chronosd.errors import BrokerError
from chronosd.supervisor.maintenance.forwarder import Forwarder
from chronosd.supervisor.maintenance.polling import STANDBY_S, OfferPace, PollingLease
from tests.support.queues.passes import run_pass
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def client_url(redis_url):
    return redis_url


def config_with(text="queues: {a: 1, b: 1}"):
    return parse(
        f"redis: redis://localhost\nhandlers: {{k: app:f}}\n{text}", source="chronos.yaml", base=Path()
    )


class Host:
    def __init__(self, runner, ns, name, config=None, **options):
        self.runner, self.now, self.is_fit, self.is_asleep = runner, 0.0, True, False
        self.lease = PollingLease(
            ns,
            name,
            config or config_with(),
            is_fit=lambda: self.is_fit,
            on_change=lambda: None,
            sleeps=lambda _: self.is_asleep,
            clock=lambda: self.now,
            **options,
        )

    def polls(self):
        """After a pass, one second later."""
        self.now += 1
        _, self.replies = run_pass(self.runner, self.lease)
        return not self.lease.is_standby()


def settle(holder, other):
    """A lease can expire between two passes of a busy machine; an unfit host does not take it then."""
    other.is_fit = False
    wait_until(lambda: holder.polls() and not other.polls())
    other.is_fit = True


@pytest.fixture
def hosts(runner, ns):
    pair = Host(runner, ns, "first"), Host(runner, ns, "second", config_with("queues: {b: 5, a: 1}"))
    settle(*pair)
    return pair


@pytest.mark.parametrize("reason", ["unfit", "reloaded"])
def test_a_holder_hands_the_lease_over_in_its_next_pass(hosts, redis, reason):
    first, second = hosts
    if reason == "unfit":
        first.is_fit = False
    else:
        first.lease.apply(config_with("queues: {a: 1}"))
    assert first.polls()  # until another does
    assert not redis.exists(second.lease.key)
    assert second.polls()


def test_a_lease_that_is_not_renewed_passes_on_and_its_former_holder_stands_by(hosts):
    first, second = hosts
    wait_until(second.polls)
    settle(second, first)
    assert first.lease.skips("a")


def test_a_former_holder_neither_renews_nor_releases_the_next_lease(runner, ns):
    key = ns.queue("a").poller("x")
    # Loads the scripts. One that the server lacks would be sent again, after the other commands.
    runner.run_many([polling.lease_polling(key, "former"), polling.release_polling(key, "former")])
    commands = [polling.lease_polling(key, "next"), polling.lease_polling(key, "former")]
    commands += [polling.release_polling(key, "former"), polling.is_leased(key)]
    assert runner.run_many(commands) == [True, False, False, True]


@pytest.mark.parametrize("command", [("SET", "x"), ("SET", "x", "EX", 3600), ("HSET", "x", "y")])
def test_a_key_that_would_not_expire_in_time_is_no_lease(runner, redis, ns, command):
    host = Host(runner, ns, "host")
    redis.execute_command(command[0], host.lease.key, *command[1:])
    assert host.polls()
    assert host.replies == [False, True]


def test_daemons_that_would_poll_differently_share_no_lease(runner, ns):
    texts = ["queues: {a: 1}", "queues: {a: 1, b: 1}", "queues: {a: 1}\nforward_interval: 10ms"]
    texts.append("queues: {a: 1}\njanitor: {max_completed: 5}")
    hosts = [Host(runner, ns, text, config_with(text)) for text in texts]
    hosts.append(Host(runner, ns, "guest", is_in_process=True))
    assert len({host.lease.key for host in hosts}) == 5


def test_the_lease_costs_nothing_while_all_queues_sleep(hosts):
    for host in hosts:
        host.is_asleep = True
        assert host.polls()
        assert host.replies == []


def test_a_daemon_that_cannot_read_the_lease_polls(fresh_server):
    runner = SyncRunner(fresh_server.url, timeout_s=LONG_S)
    first, second = (Host(runner, Namespace("chronos"), name) for name in ("first", "second"))
    settle(first, second)
    with connect(fresh_server.url) as admin:
        admin.execute_command("ACL", "SETUSER", "default", "-pttl")
    with pytest.raises(BrokerError):
        second.polls()
    runner.close()
    assert not second.lease.is_standby()


def test_on_standby_the_forwarder_polls_seldom_and_moves_a_whole_backlog(runner, client, redis, ns):
    queue, now = ns.queue("default"), 0.0
    forwarder = Forwarder([queue], 0.1, lambda: now, is_standby=lambda: True)
    run_pass(runner, forwarder)
    tasks = client.enqueue_many([("k", n, {"delay": "1h"}) for n in range(2 * BATCH)])
    redis.zadd(queue.scheduled, {task.id: 1 for task in tasks})
    now = STANDBY_S - 1
    assert run_pass(runner, forwarder)[1] == []
    now = STANDBY_S + 1
    while run_pass(runner, forwarder)[1]:
        pass
    assert redis.xlen(queue.stream) == 2 * BATCH


def test_on_standby_a_queue_with_limits_is_asked_once_a_second_unless_it_had_tasks_to_offer():
    pace = OfferPace(lambda: True)
    pace.note("q", 0, 10.0)
    assert [pace.is_due("q", now) for now in (10.1, 11.0)] == [False, True]
    pace.note("q", 3, 11.0)
    pace.note("q", 0, 12.0)
    assert pace.is_due("q", 12.1)
    pace.note("q", 0, 13.0)
    assert not pace.is_due("q", 13.1)
