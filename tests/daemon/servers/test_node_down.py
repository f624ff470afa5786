"""The node of a cluster that has slot 0 is down: the queues of the other nodes are served and shown."""

import asyncio
import json
from pathlib import Path

import pytest

from chronosd import Client, Inspector
from chronosd.cli.main import main
from chronosd.config.load import parse
from chronosd.ipc.shared_status import ConsoleSpec, SharedStatus
from chronosd.web.console.app import build
from tests.support.interfaces.visitor import Visitor
from tests.support.servers.cluster import SHARED, Cluster
from tests.support.waiting import LONG_S, wait_until


class Outage:
    """In the namespace ``shared`` all keys that queues share are on the lost node, in ``spared`` none."""

    def __init__(self, cluster):
        self.cluster, self.node = cluster, cluster.primaries[0]
        self.address = f"127.0.0.1:{self.node.port}"
        self.lost, self.healthy, self.paused = map(cluster.queue_on, cluster.primaries)
        self.queues = [self.lost, self.healthy, self.paused]
        self.namespaces = {
            "shared": cluster.namespace_with(self.node, len(SHARED)),
            "spared": cluster.namespace_with(self.node, 0),
        }
        self.served = cluster.namespace_with(self.node, len(SHARED), first=10_000)
        for namespace in (*self.namespaces.values(), self.served):
            with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
                for queue in self.queues:
                    client.enqueue("count", {}, queue=queue, task_id=f"in-{queue}")
                Inspector.sharing(client).pause(self.paused)

    def config(self, which):
        names = f"namespace: {self.namespaces[which]}\nqueues: {json.dumps(self.queues)}"
        return f"redis: {self.cluster.url}\n{names}\nhandlers: {{count: 'm:f'}}\n"


@pytest.fixture
def outage(tmp_path):
    with Cluster(tmp_path, extra_args=["--cluster-require-full-coverage", "no"]) as cluster:
        prepared = Outage(cluster)
        prepared.node.server.kill()
        yield prepared


def test_the_healthy_queues_are_shown_and_served(outage, tmp_path, capsys, daemon):
    """One test, because the start of a cluster takes seconds."""
    for which in outage.namespaces:
        check_commands(outage, which, tmp_path, capsys)
        check_console(outage, which)
    check_start(outage, daemon)


def check_commands(outage, which, tmp_path, capsys):
    file = tmp_path / f"{which}.yaml"
    file.write_text(outage.config(which))
    healthy, task = outage.healthy, f"in-{outage.healthy}"

    def run(line, code=0, server=("-c", str(file))):
        found = main([*line.split(), *server])
        printed = capsys.readouterr()
        assert found == code, (which, line, printed)
        return printed

    for line in ("queue ls", "task errors", f"task show {task}", "schedule ls", "top --once"):
        assert outage.address in run(line).err, (which, line)
    by_url = ("--redis", outage.cluster.url, "--namespace", outage.namespaces[which])
    for line in ("queue show", "queue keys", "task errors", "task run-all"):
        run(f"{line} {healthy}", server=by_url)
    assert task in run(f"task ls {healthy} pending", server=by_url).out
    assert "its queue is paused" in run(f"task show {outage.paused} in-{outage.paused}", server=by_url).out
    listed = json.loads(run("queue ls --json").out)
    assert {row["queue"]: row["paused"] for row in listed} == {healthy: False, outage.paused: True}

    findings = json.loads(run("doctor --deep --json", 3).out)["findings"]
    found = {(one["code"], one["queue"]): one["problem"] for one in findings}
    assert outage.address in found["redis-unavailable", ""]
    assert found.keys() >= {
        ("redis-unavailable", outage.lost),
        ("paused", outage.paused),
        ("no-group", healthy),
    }
    assert "unregistered" not in {code for code, _ in found}

    for line in (
        f"queue show {outage.lost}",
        f"task show in-{outage.lost}",
        "queue purge --all-queues --yes",
    ):
        assert outage.address in run(line, 3).err
    assert main(["queue", "show", f"{healthy}-mistyped", *by_url]) != 0
    run(f"enqueue count {{}} --queue {healthy} --id new --in 1h")
    run("task run new")
    run(f"task rm {healthy} new --yes")


def check_console(outage, which):
    config = parse(outage.config(which), source="chronos.yaml", base=Path("/"), env={})
    browser = Visitor(build(SharedStatus(), ConsoleSpec(config, outage.cluster.url, b"", b"")))
    task = f"in-{outage.healthy}"
    pages = {"/": outage.healthy, f"/queues/{outage.healthy}": task, f"/tasks/{outage.healthy}/{task}": task}
    pages |= dict.fromkeys(("/dead", "/active", "/schedules"), "") | {"/find?q=count": task}

    async def visit():
        for path, expected in pages.items():
            for _ in range(300):  # pages give up on a busy machine, and read some values in the background
                page = await browser.send("GET", path, {}, [])
                if page.status == 200 and expected in page.text and outage.address in page.text:
                    break
                await asyncio.sleep(0.1)
            else:
                raise AssertionError((which, path, page.status, page.text[-1500:]))

    asyncio.run(visit())


def check_start(outage, daemon):
    host = daemon(
        redis_url=outage.cluster.url,
        namespace=outage.served,
        queues=dict.fromkeys(outage.queues, 1),
        workers=1,
    )
    host.start()
    wait_until(lambda: host.ledger.ends()[f"in-{outage.healthy}"], what="the task of the healthy queue")
    assert outage.address in host.log_text()
    with Client(outage.cluster.url, namespace=outage.served, timeout=LONG_S) as client:
        info = client.enqueue("count", {}, queue=outage.healthy)
    wait_until(lambda: host.ledger.ends()[info.id], what="a later task")
    assert not host.ledger.starts()[f"in-{outage.paused}"]
    outage.node.server.start()
    with Client(outage.cluster.url, namespace=outage.served, timeout=LONG_S) as client:
        # the node has lost the set of paused queues, and the copy follows the set
        info = client.enqueue("count", {}, queue=outage.lost)
        wait_until(lambda: host.ledger.ends()[info.id], what="a task of the node that is back")
    copy = f"{outage.served}:{{{outage.paused}}}:paused"
    wait_until(
        lambda: not outage.cluster.primary_of(outage.paused).redis.exists(copy), what="the copy's deletion"
    )
