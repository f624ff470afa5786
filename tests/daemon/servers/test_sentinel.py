"""A daemon and its clients whose Redis fails over, with tasks arriving all the time."""

import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until


@pytest.mark.parametrize("how", ["command", "kill"])
def test_a_failover_loses_nothing_that_the_replica_has(
    daemon: Callable[..., Daemon], tmp_path: Path, how: str
) -> None:
    accepted: list[str] = []
    is_over = threading.Event()

    def enqueue() -> None:
        with Client(sentinels.url, namespace=one.namespace, timeout=LONG_S) as client:
            while not is_over.wait(0.005):
                accepted.append(client.enqueue("count", {}).id)

    with Sentinels(tmp_path) as sentinels:
        first = sentinels.primary
        one = daemon(redis_url=sentinels.url, workers=2).start()
        producer = threading.Thread(target=enqueue)
        producer.start()
        try:
            wait_until(lambda: len(one.ledger.ends()) > 50, what="tasks that ran")
            replicated = len(accepted)
            with connect(f"redis://127.0.0.1:{first}") as redis:
                redis.set("last", "")
                assert redis.wait(1, 10_000) == 1
            if how == "kill":
                sentinels.servers[first].kill()
            else:
                sentinels.fail_over()
            after = len(accepted) + 1  # the call under way may have been answered before
            wait_until(lambda: len(accepted) > after + 50, what="calls after the failover")
        finally:
            is_over.set()
            producer.join()

        kept = {*accepted[:replicated], *accepted[after:]} if how == "kill" else set(accepted)
        wait_until(lambda: set(one.ledger.ends()) >= kept, what=f"all:\n{one.log_tail()}")
        wait_until(lambda: sentinels.primary != first, what="another primary")
        server = f"127.0.0.1:{sentinels.primary}"
        wait_until(lambda: one.ask("status")["redis"]["server"] == server, what="its new server")
        command, text = (
            ("status", f"connected to {server}") if how == "kill" else ("doctor", "daemon running")
        )
        assert text in one.run_command(command, "-c", str(one.config_path)).stdout
        assert one.stop() == 0
