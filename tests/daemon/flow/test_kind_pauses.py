"""The pause of a kind with real daemons."""

import shlex

import pytest

from chronosd import Client
from tests.support.manual.documents import recipe
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

async def job(task):
    with ledger.run(task.id):
        pass
"""
CONFIG = {"handlers": {"crm:sync": "handlers:job", "mail": "handlers:job"}}
PAUSE, RESUME = (
    shlex.split(line, comments=True)[1:] for line in recipe("flow", "sh", "crm:sync").splitlines()
)


@pytest.mark.parametrize(
    ("is_cluster", "settings"),
    [(False, {}), (True, {"per_key": {"ordered": True}})],
    ids=["server", "ordered on a cluster"],
)
def test_a_paused_kind_outlasts_a_burst_and_a_restart_while_other_kinds_run(
    daemon, request, redis_url, namespace, is_cluster, settings
):
    url = request.getfixturevalue("cluster").url if is_cluster else redis_url
    one = daemon(redis_url=url, handlers=HANDLERS, config=CONFIG, queues={"default": settings})
    with Client(url, namespace=namespace, timeout=LONG_S) as client:
        paused = {client.enqueue("crm:sync", key=key).id for key in ("a", "a", None)}
        other = client.enqueue("mail", key="b").id
    one.run_command(*PAUSE).check_returncode()
    burst = one.run_command("run", "--burst")
    assert (burst.returncode, one.ledger.starts().keys()) == (0, {other})
    assert "tasks are held" not in burst.stdout + burst.stderr
    one.start()
    assert "no holds" in one.run_command("queue", "resume", "default", "--holds").stdout
    assert "kind 'crm:sync' is paused" in one.run_command("doctor").stdout
    assert one.ledger.starts().keys() == {other}
    one.run_command(*RESUME).check_returncode()
    wait_until(lambda: one.ledger.ends().keys() == {*paused, other})
    assert not one.maintenance_errors()


def test_idle_workers_learn_of_the_pause_and_of_its_end(daemon, client, redis):
    def watching() -> set[str]:
        """A worker that knows of the pause waits with a read that claims nothing."""
        return {one["id"] for one in redis.client_list() if one["cmd"] == "xread"}

    def is_asleep() -> bool:
        return "default" in one.ask("status")["tracking"]["asleep"]

    others, one = watching(), daemon(handlers=HANDLERS, config=CONFIG, workers=1).start()
    wait_until(is_asleep)
    assert client.pause_kind("default", "crm:sync")
    wait_until(lambda: watching() - others)
    paused, other = (client.enqueue(kind).id for kind in ("crm:sync", "mail"))
    wait_until(lambda: one.ledger.ends()[other] and is_asleep())
    assert paused not in one.ledger.starts()
    assert client.resume_kind("default", "crm:sync")
    wait_until(lambda: one.ledger.ends()[paused])
