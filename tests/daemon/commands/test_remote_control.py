"""Real daemons and workers are seen and steered through Redis alone."""

import json
import socket

import pytest

from chronosd import Client, Inspector, Worker, handler
from tests.support.waiting import LONG_S, wait_until


def test_daemons_without_a_console_are_listed_examined_and_steered(
    daemon, inspector, client, redis_url, namespace
):
    here, there = daemon().start(), daemon().start()

    def remotely(*words):
        done = here.run_command(*words, "--json", "--redis", redis_url, "--namespace", namespace)
        assert done.returncode == 0, done.stdout + done.stderr
        return json.loads(done.stdout)

    wait_until(lambda: sum(bool(found.state) for found in inspector.daemons()) == 2, what="their states")
    assert remotely("quiet", "--daemon", socket.gethostname())["daemons"] == sorted([here.name, there.name])
    assert there.run_command("reload", "--wait").returncode == 0
    there.write_config({"workers": "many"})
    assert there.run_command("reload", "--wait").returncode != 0
    remotely("resume", "--daemon", here.name)
    client.enqueue_many([("count", {})] * 20)
    wait_until(lambda: len(here.ledger.starts()) == 20, what="the resumed daemon ran all tasks")
    wait_until(lambda: any(found.reload_error for found in inspector.daemons()), what="the failed reload")

    listed = {row["name"]: (row["host"], row["state"]) for row in remotely("daemons")}
    assert listed == {
        here.name: (socket.gethostname(), "running"),
        there.name: (socket.gethostname(), "quiet"),
    }
    for host, named in ((here, there.name), (there, "")):  # once, also on its own host
        findings = json.loads(host.run_command("doctor", "--json").stdout)["findings"]
        assert [found["daemon"] for found in findings if found["code"] == "reload-failed"] == [named]
    logged = inspector.actions()[0]
    assert (logged.action, logged.daemon, logged.source) == ("resume", here.name, "cli")

    assert here.run_command("quiet", "--redis", redis_url).returncode == 2
    name = there.name
    assert there.stop() == 0
    assert [found.name for found in inspector.daemons(vanished=True)] == [here.name]
    refused = here.run_command("resume", "--daemon", name)
    assert (refused.returncode, "has stopped" in refused.stderr) == (1, True)


@handler("remote:answer")
def answer() -> int:
    return 42


def test_a_worker_on_a_cluster_obeys_orders(cluster, namespace):
    with (
        Inspector(cluster.url, namespace=namespace, timeout=LONG_S) as inspector,
        Client(cluster.url, namespace=namespace, timeout=LONG_S) as client,
    ):
        with Worker([answer], redis=cluster.url, namespace=namespace):
            wait_until(lambda: any(found.state for found in inspector.daemons()), what="its first report")
            (quiet,) = inspector.quiet_daemon(socket.gethostname(), timeout=LONG_S)
            client.enqueue("remote:answer", {}, retention="1h")
            inspector.quiet_daemon(quiet.name, timeout=LONG_S)  # idempotent, and time enough to fetch
            assert (quiet.state, inspector.queue_stats("default").pending) == ("quiet", 1)
            with pytest.raises(TypeError, match=r"name: expected a Daemon, or the name of .* got tuple"):
                inspector.resume_daemon((quiet,))
            inspector.resume_daemon(quiet, timeout=LONG_S)
            wait_until(lambda: inspector.queue_stats("default").completed, what="the task ran")
        assert inspector.daemons(vanished=True) == ()
