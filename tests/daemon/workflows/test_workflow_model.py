"""Random workflows, also as children, are polled amid failures, signals, cancellations and kills.

Set CHRONOSD_TEST_SEED to run other workflows.
"""

import os
import re
import signal
import time
from collections import defaultdict
from contextlib import suppress
from random import Random

import pytest

from chronosd import Client, Group, Inspector, State, TaskFailed, TaskNotFound
from tests.support.apps.workflow_model import KINDS, Generator, build, expect
from tests.support.waiting import LONG_S, wait_until

SEED = int(os.environ.get("CHRONOSD_TEST_SEED", "49"))
EXPIRING = (-2, *range(61))
WORKFLOWS, ENDLESS, KILLS = 40, 6, 4


@pytest.fixture(params=["server", "cluster"])
def servers(request, redis_url, redis):
    """The URL, a connection to each primary, and the queues: on a cluster, two of them share a node."""
    if request.param == "server":
        return redis_url, [redis], ["a", "b", "c"]
    cluster = request.getfixturevalue("cluster")
    nodes = cluster.primaries
    return (
        cluster.url,
        [n.redis for n in nodes],
        [*map(cluster.queue_on, nodes), cluster.queue_on(nodes[0], 1)],
    )


class Model:
    def __init__(self, daemon, client, queues):
        self.daemon, self.client, self.random = daemon, client, Random(SEED)
        generator = Generator(self.random, queues)
        self.to_enqueue = [generator.workflow(2) for _ in range(WORKFLOWS)]
        self.endless = [client.enqueue_chain(build(generator.endless())) for _ in range(ENDLESS)]
        self.polled, self.expected_names, self.signalled = {}, set(), set()
        self.kill_at = set(self.random.sample(range(WORKFLOWS), KILLS))

    def step(self):
        """Returns whether all workflows have ended."""
        if self.to_enqueue:
            self.enqueue(self.to_enqueue.pop())
            if len(self.to_enqueue) in self.kill_at:
                with suppress(ProcessLookupError):
                    os.kill(self.random.choice(wait_until(self.daemon.worker_pids)), signal.SIGKILL)
        for entry in self.daemon.ledger.entries("signal"):
            if entry.id not in self.signalled and self.random.random() < 0.5:
                assert self.client.signal(entry.id, "go", entry.note)
                self.signalled.add(entry.id)
        is_deep = len(self.endless) > ENDLESS // 2 or self.daemon.ledger.entries("hang")
        if self.endless and is_deep and self.random.random() < 0.1:
            self.cancel(self.endless.pop())
        self.polled = {id_: expected for id_, expected in self.polled.items() if not self.poll(id_, expected)}
        return not (self.to_enqueue or self.endless or self.polled)

    def enqueue(self, spec):
        workflow = build(spec, retention="1h")
        enqueue = self.client.enqueue_group if isinstance(workflow, Group) else self.client.enqueue_chain
        self.polled[enqueue(workflow).id] = expected = expect(spec)
        self.expected_names |= expected.names

    def cancel(self, info):
        assert self.client.status(info).state is State.ACTIVE
        self.client.cancel_workflow(info)
        for asked in (info, info.last_id):
            status = self.client.status(asked)
            assert (status.state, status.error) == (None, "cancelled")

    def poll(self, id_, expected):
        """Checks every answer, and returns whether the workflow has ended."""
        found, status = self.client.workflow(id_), self.client.status(id_)
        assert found.state in ("running", "blocked" if expected.failures else "finished"), found
        assert status.state in (State.ACTIVE, State.ARCHIVED if expected.failures else State.COMPLETED)
        if status.state is State.ARCHIVED:
            with pytest.raises(TaskFailed) as raised:
                self.client.result(id_, timeout=0)
            assert {status.error.split()[-1], raised.value.error.split()[-1]} <= set(expected.failures)
        elif status.state is State.COMPLETED:
            assert status.result == self.client.result(id_, timeout=0) == expected.result
        entries = self.daemon.ledger.entries()
        ended = {task.id for task in found.tasks if task.state == "ended"}
        assert ended <= {entry.id for entry in entries}, found
        if found.state != "running":
            assert status.done
            assert expected.names <= {entry.note for entry in entries}, found
        return found.state != "running"


@pytest.mark.slow
def test_no_answer_is_wrong_and_nothing_is_repeated_lost_or_left(daemon, servers, namespace):
    url, nodes, queues = servers
    config = {
        "handlers": KINDS,
        "queues": dict.fromkeys(queues, 1),
        "retry": {"base": "50ms", "cap": "200ms"},
    }
    running = daemon(redis_url=url, config=config, workers=2, max_crashes=100).start()

    def keys(rest):
        return [
            (node, key.decode())
            for node in nodes
            for key in node.scan_iter(f"{namespace}:{{*}}:{rest}", 5000)
        ]

    with Client(url, namespace=namespace, timeout=LONG_S) as client:
        model = Model(running, client, queues)
        wait_until(model.step, what="the end of all workflows")
        ids = defaultdict(set)
        for entry in running.ledger.entries():
            ids[entry.note].add(entry.id)
        assert {name: found for name, found in ids.items() if len(found) > 1} == {}
        last = max(int(name[1:]) for name in model.expected_names)  # the endless workflows are made later
        assert {name for name in ids if int(name[1:]) <= last} == model.expected_names
        wait_until(
            lambda: all(node.hget(key, "state") in (b"3", b"5") for node, key in keys("t:*")),
            what="the cancellation of all descendants",
        )

        def is_clean():
            """Deletes the tasks and lets time pass, until no record is checked any more."""
            for _, key in keys("t:*"):
                with suppress(TaskNotFound):
                    Inspector.sharing(client).delete_task(key.partition("}:t:")[2])
            for node, key in keys("workflows"):
                if roots := node.zrangebyscore(key, time.time() + 11, "inf"):  # not the claimed checks
                    node.zadd(key, dict.fromkeys(roots, 1), xx=True, lt=True)
            return not any(keys(rest) for rest in ("workflows", "cancelled", "workflows"))  # a check may move

        wait_until(is_clean, what="the last check of every record")
    others = re.compile(r"}:(stream|follow_ups)$|}:(call|stopped|followed):")
    assert [key for node, key in keys("*") if not others.search(key) and node.ttl(key) not in EXPIRING] == []
    assert running.maintenance_errors() == []
