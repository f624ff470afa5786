"""A task with a field that its worker does not know is postponed, unless the field has its default."""

import sqlite3
from contextlib import closing

import pytest
from pydantic import BaseModel

from chronosd import Chain, Client, Group, State, connect, handler
from chronosd.client.outbox.table import DDL
from tests.support.waiting import LONG_S, wait_until

OLDER = """
    import sqlite3
    from pydantic import BaseModel
    from chronosd import handler
    from tests.support.apps.ledger import Ledger

    class Refund(BaseModel):
        order: int

    @handler("refund", retention="1h")
    def refund(what: Refund):
        Ledger.of_environment().write("end", str(what.order))
        return what.order

    def database():
        return sqlite3.connect("shop.db")
"""
CONFIG = {"handlers": ["handlers"]}
POSTPONED = "the handler's type has no field what.only_cents"


class Refund(BaseModel):
    order: int
    only_cents: int = 0


@pytest.fixture
def refund(client):
    @handler("refund", retention="1h")
    def refund(what: Refund): ...

    with connect(client):
        yield refund


def ending(client, task):
    """The result of a task, or the error for which it is postponed."""
    ended = (State.COMPLETED, State.RETRY, State.ARCHIVED)
    status = wait_until(lambda: (now := client.status(task)).state in ended and now)
    return status.error or status.result


def test_a_task_that_sets_the_field_waits_for_a_worker_that_knows_it(daemon, client, inspector, refund):
    older = daemon(config=CONFIG, handlers=OLDER).start()
    task = refund.using(max_retry=0).enqueue(Refund(order=7, only_cents=500))
    assert POSTPONED in ending(client, task)
    assert client.status(task).state is State.RETRY
    assert older.stop() == 0
    assert not older.ledger.ends()

    newer = OLDER.replace("order: int", "order: int; only_cents: int = 0")
    daemon(config=CONFIG, handlers=newer.replace("return what.order", "return what.only_cents")).start()
    inspector.run_task(task.id)
    assert task.result(timeout=LONG_S) == 500


def test_a_field_at_its_default_blocks_no_form_of_call(daemon, client, inspector, refund):
    one = daemon(config=CONFIG, handlers=OLDER, outbox={"connect": "handlers:database", "every": "100ms"})
    with closing(sqlite3.connect(one.directory / "shop.db")) as database, database:
        database.execute(DDL["sqlite"])
        relayed = refund.using(transaction=database.cursor()).enqueue(Refund(order=1))
        database.execute("UPDATE chronosd_outbox SET created_at = created_at - 60")
    client.schedule("often", refund.bind(Refund(order=2)), every="1s")
    one.start()
    assert ending(client, relayed) == 1
    wait_until(lambda: one.ledger.ends()["2"], what="the schedule's task")
    done = refund.enqueue(Refund(order=3))
    assert ending(client, done) == 3
    inspector.run_task(done.id)
    assert ending(client, done) == 3
    assert ending(client, client.enqueue("refund", {"what": Refund(order=4)})) == 4

    stage = Group().add(refund.bind(Refund(order=5))).on_complete("refund", {"what": Refund(order=6)})
    chain = Chain().then_group(stage).then(refund.bind(Refund(order=7)))
    assert ending(client, client.enqueue_chain(chain).last_id) == 7
    chain = Chain().then(refund.bind(Refund(order=8, only_cents=500))).then(refund.bind(Refund(order=9)))
    assert POSTPONED in ending(client, client.enqueue_chain(chain).first)


def test_the_marks_follow_a_workflow_across_the_nodes_of_a_cluster(daemon, cluster, namespace, refund):
    queues = [cluster.queue_on(node) for node in cluster.primaries]
    daemon(config=CONFIG, handlers=OLDER, redis_url=cluster.url, queues=queues).start()
    a, b, c = (refund.using(queue=queue).bind(Refund(order=order)) for order, queue in enumerate(queues, 1))
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        chain = Chain().then(a).then_group(Group().add(b).add(c).on_complete(a)).then(b)
        assert ending(client, client.enqueue_chain(chain).last_id) == 2
        group = Group().add_chain(Chain().then(a).then(b)).add(a).on_complete(c)
        assert ending(client, client.enqueue_group(group).callback_id) == 3
