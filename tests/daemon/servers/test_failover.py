"""Daemon and clients leave a replaced primary that still answers."""

import pytest

from chronosd import Client
from tests.support.servers.cluster import PRIMARIES, Cluster
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until


def run_delayed_task(client, daemon, queue="default"):
    """It needs client, supervisor and worker on the same server."""
    task = client.enqueue("count", {}, queue=queue, delay="50ms")
    wait_until(lambda: task.id in daemon.ledger.ends(), what="the task")


def test_all_follow_the_sentinels(daemon, tmp_path):
    with Sentinels(tmp_path) as sentinels:
        old, new = sentinels.servers
        with connect(sentinels.servers[old].url) as redis:  # the sentinels cannot demote it
            redis.execute_command("ACL SETUSER", "default", "-replicaof", "-slaveof")
        one = daemon(redis_url=sentinels.url).start()
        sentinels.begin_failover()
        wait_until(lambda: sentinels.agree_on(new), what="the new primary")
        with Client(sentinels.url, namespace=one.namespace, timeout=LONG_S) as client:
            run_delayed_task(client, one)
        assert one.stop() == 0


@pytest.mark.parametrize("how", ["deleted", "cut off"])
def test_all_leave_a_node_that_says_the_cluster_is_down(daemon, tmp_path, how):
    args = ["--enable-debug-command", "yes", "--cluster-preferred-endpoint-type", "unknown-endpoint"]
    with Cluster(tmp_path, replicas=True, node_timeout_s=2, extra_args=args) as cluster:
        old, new = cluster.nodes[0], cluster.nodes[PRIMARIES]
        queue, url = cluster.queue_on(old), f"redis+cluster://127.0.0.1:{old.port}"
        one = daemon(redis_url=url, queues={queue: {}}).start()
        with Client(url, namespace=one.namespace, timeout=LONG_S) as client:
            run_delayed_task(client, one, queue)
            old.redis.execute_command("DEBUG", "DROP-CLUSTER-PACKET-FILTER", -2)  # all of the cluster bus
            new.redis.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")
            if how == "deleted":
                old.redis.pipeline().flushall().execute_command("CLUSTER", "RESET").execute()
            wait_until(
                lambda: b"cluster_state:fail" in old.redis.execute_command("CLUSTER", "INFO"),
                what="CLUSTERDOWN",
            )
            run_delayed_task(client, one, queue)
        assert one.stop() == 0
