"""All that needs a poll works on other hosts, whatever becomes of the daemon that polls for them."""

from contextlib import ExitStack, closing
from urllib.parse import unquote, urlsplit

import pytest

from chronosd import Chain, Client
from chronosd.broker.commands import redis_command, script, text
from chronosd.broker.connection.runners import sync_runner
from chronosd.broker.tasks.polling import LEASE_MS
from chronosd.config.load import load
from chronosd.ipc.board import Board, Cell
from chronosd.supervisor.maintenance.polling import PollingLease
from tests.support.processes import paused
from tests.support.servers.monitor import Monitor
from tests.support.waiting import LONG_S, wait_until

QUEUES = {
    "default": 1,
    "rated": {"rate_limit": "5/s"},
    "keyed": {"per_key": {"rate_limit": "5/s"}},
    "blocked": {"rate_limit": "1/h"},
}


class Hosts:
    """Two daemons, of which the first holds the lease."""

    def __init__(self, daemon, url, namespace, stack):
        self.client = stack.enter_context(Client(url, namespace=namespace, timeout=LONG_S))
        self.runner = sync_runner(url, timeout_s=LONG_S)
        stack.callback(self.runner.close)
        self.client.enqueue_many([("noop", {}, {"queue": "blocked"})] * 3)  # keeps a queue awake
        self.daemons = [daemon(redis_url=url, queues=QUEUES).start() for _ in range(2)]
        config = load(self.daemons[0].config_path)
        self.key = PollingLease(self.client.core.namespace, "", config, is_fit=bool, on_change=bool).key
        owner = wait_until(self.owner)
        self.first, self.second = sorted(self.daemons, key=lambda running: running.name != owner)

    def owner(self):
        return text(self.runner.run(redis_command("GET", self.key)))

    def hold_lease(self):
        return self.runner.run(redis_command("SET", self.key, "the test", "PX", LEASE_MS))

    def run_all_kinds_of_work(self, meanwhile=lambda: None):
        client = self.client

        def have(event, ids):
            meanwhile()
            seen = {entry.id for running in self.daemons for entry in running.ledger.entries(event)}
            return seen.issuperset(ids) and seen

        tasks = [client.enqueue("count", {}, delay=0.2), client.enqueue("count", {"fail": 1})]
        tasks += [client.enqueue("count", {}, queue=queue, key="k") for queue in ("rated", "keyed") * 4]
        chain = client.enqueue_chain(Chain().then("count", {}).then("count", {}, queue="rated"))
        client.schedule("stored", "count", {}, every="1s")
        long = client.enqueue("count", {"sleep": 600})
        wait_until(lambda: have("start", [long.id]))
        client.cancel(long)
        wait_until(lambda: have("end", [*(task.id for task in tasks), f"{chain.id}:1"]))
        wait_until(lambda: any("stored" in task_id for task_id in have("end", [])))
        wait_until(lambda: any(running.log_records("task cancelled") for running in self.daemons))


def is_standby(running):
    with closing(Board.open(next(running.runtime_dir.glob("*/*.board")))) as board:
        return board.cells[Cell.STANDBY]


@pytest.fixture
def start(daemon, namespace):
    with ExitStack() as stack:
        yield lambda url: Hosts(daemon, url, namespace, stack)


@pytest.mark.parametrize("fate", ["killed", "frozen", "quiet", "stopped", "killed on a cluster"])
def test_another_daemon_takes_over(start, redis_url, request, fate):
    hosts = start(request.getfixturevalue("cluster").url if "cluster" in fate else redis_url)
    first, name = hosts.first, hosts.first.name
    with paused(first.pid, *first.worker_pids()) if fate == "frozen" else ExitStack():
        if fate.startswith("killed"):
            first.kill()
        elif fate == "quiet":
            first.ask("quiet")
        elif fate == "stopped":
            first.stop()
            assert hosts.owner() != name
        wait_until(lambda: hosts.owner() == hosts.second.name)
        hosts.run_all_kinds_of_work()


def test_work_continues_while_the_holder_reloads_with_other_queues(start, redis_url):
    hosts = start(redis_url)
    hosts.first.write_config({"queues": {"elsewhere": 1}})
    assert hosts.first.run_command("reload", "--wait").returncode == 0
    hosts.run_all_kinds_of_work()
    wait_until(lambda: hosts.owner() == hosts.second.name)


def test_no_task_depends_on_a_holder_that_does_nothing(start, cluster):
    hosts = start(cluster.url)
    wait_until(lambda: hosts.hold_lease() and all(map(is_standby, hosts.daemons)))
    hosts.run_all_kinds_of_work(meanwhile=hosts.hold_lease)


def test_a_daemon_on_standby_does_not_poll(start, fresh_server):
    hosts = start(fresh_server.url)
    hosts.first.stop()
    polls = {
        script(name).sha for name in ("forward", "fetch", "count_trimmable", "create_group", "list_cancelled")
    }

    def has_set_up_twice(seen):
        hosts.hold_lease()
        return [words[0] for words in seen.so_far()].count("SADD") >= 2

    def passes_a_round_without_polls():
        with Monitor(unquote(urlsplit(fresh_server.url).path)) as seen:
            wait_until(lambda: has_set_up_twice(seen))
        return not any(words[0] == "EVALSHA" and words[1] in polls for words in seen.commands)

    assert wait_until(passes_a_round_without_polls)
