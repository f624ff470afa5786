"""An argument that the caller did not pass never blocks a task on a worker with other code."""

import json
import sqlite3
from contextlib import closing

import pytest

from chronosd import Chain, Client, DuplicateTask, Group, Inspector, State, TaskFailed, connect, handler
from chronosd.client.outbox.table import DDL
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S, wait_until

OLDER = """
    import sqlite3
    from chronosd import current_task, handler

    @handler("mail", retention="1h")
    def mail(user_id: int, limit: int = 10):
        return [user_id, limit, dict(current_task().headers)]

    @handler("audit", retention="1h")
    async def audit(user_id: int, language: str):
        return language

    def database():
        return sqlite3.connect("shop.db")
"""
CONFIG = {"handlers": ["handlers"]}


@pytest.fixture
def mail():
    @handler("mail", retention="1h")
    def mail(user_id: int, limit: int | None = None, *, urgent: bool = False): ...

    return mail


@pytest.fixture
def audit():
    @handler("audit", retention="1h")
    def audit(user_id: int, language: str = "en", urgent: bool = True): ...

    return audit


@pytest.fixture(autouse=True)
def connected(client):
    with connect(client):
        yield


def ending(client, task):
    """The result of a task, or the error for which it is postponed."""
    status = wait_until(lambda: (now := client.status(task)).state in ENDINGS and now)
    return status.error or status.result


ENDINGS = (State.COMPLETED, State.RETRY, State.ARCHIVED)
POSTPONED = "the function has no parameter 'urgent'"


def test_a_default_is_left_out_unless_the_worker_can_use_it(daemon, client, mail, audit):
    one = daemon(config=CONFIG, handlers=OLDER).start()
    assert ending(client, mail.enqueue(2**63 - 1)) == [2**63 - 1, 10, {}]
    assert ending(client, mail.using(headers={"a": "b"}, key="k").enqueue(1, 5)) == [1, 5, {"a": "b"}]
    assert [ending(client, task) for task in client.enqueue_many([mail.bind(3)])] == [[3, 10, {}]]
    assert ending(client, audit.enqueue(1)) == "en"

    assert POSTPONED in ending(client, mail.enqueue(1, urgent=False))
    with pytest.raises(TaskFailed, match="limit: Input should be a valid integer"):
        mail.enqueue(1, None).result(timeout=LONG_S)

    done = mail.enqueue(4)
    assert done.result(timeout=LONG_S) == [4, 10, {}]
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        inspector.run_task(done.id)
    assert ending(client, done) == [4, 10, {}]


def test_a_dead_letter_keeps_its_marks_when_it_is_run_again(daemon, client, mail):
    one = daemon(config=CONFIG, handlers=OLDER.replace("return [user_id", "return [1 / user_id")).start()
    task = mail.using(max_retry=0).enqueue(0)
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        for _ in range(2):
            assert "ZeroDivisionError" in ending(client, task)
            inspector.run_task(task.id)


def test_a_debounced_task_has_the_marks_of_the_last_call(daemon, client, mail):
    first, second = (mail.using(debounce="1h", debounce_key=name) for name in "ab")
    first.enqueue(1, urgent=True), second.enqueue(1)
    omitted, passed = first.enqueue(2), second.enqueue(2, 5, urgent=True)
    one = daemon(config=CONFIG, handlers=OLDER).start()
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        inspector.run_task(omitted.id), inspector.run_task(passed.id)
    assert ending(client, omitted) == [2, 10, {}]
    assert POSTPONED in ending(client, passed)


@pytest.mark.parametrize("on_cluster", [False, True])
def test_every_task_of_a_workflow_has_its_own_marks(
    daemon, request, redis_url, namespace, mail, audit, on_cluster
):
    queues = ["a", "b", "c"]
    if on_cluster:
        cluster = request.getfixturevalue("cluster")
        redis_url, queues = cluster.url, [cluster.queue_on(node) for node in cluster.primaries]
    daemon(config=CONFIG, handlers=OLDER, redis_url=redis_url, queues=queues).start()
    a, b, c = (mail.using(queue=queue) for queue in queues)
    headers = {"tenant": "acme"}
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        stage = Group().add(b.bind(1)).add(c.bind(2)).on_complete(a.bind(3))
        chain = Chain().then("mail", {"user_id": 0}, queue=queues[0]).then_group(stage).then(b.bind(4))
        assert ending(client, client.enqueue_chain(chain, headers=headers).last_id) == [4, 10, headers]

        member = Chain().then(a.bind(1)).then(b.bind(2))
        group = Group().add_chain(member).add(c.bind(3)).on_complete(b.bind(4))
        assert ending(client, client.enqueue_group(group).callback_id) == [4, 10, {}]

        for passed in (b.bind(2, urgent=True), audit.using(queue=queues[1]).bind(2, urgent=False)):
            last_id = client.enqueue_chain(Chain().then(a.bind(1)).then(passed)).last_id
            assert POSTPONED in ending(client, last_id)


def test_the_relay_of_an_outbox_keeps_the_marks(daemon, client, mail):
    one = daemon(config=CONFIG, handlers=OLDER, outbox={"connect": "handlers:database", "every": "100ms"})
    with closing(sqlite3.connect(one.directory / "shop.db")) as database, database:
        database.execute(DDL["sqlite"])
        task = mail.using(transaction=database.cursor(), headers={"a": "b"}).enqueue(1)
        database.execute("UPDATE chronosd_outbox SET created_at = created_at - 60")
        (options,) = database.execute("SELECT options FROM chronosd_outbox").fetchone()
    assert json.loads(options).keys() == {"namespace", "queue", "max_retry", "retention", "trace"}
    one.start()
    assert ending(client, task) == [1, 10, {"a": "b"}]


def test_marks_change_neither_the_message_nor_the_unique_lock(redis, namespace, mail):
    def stored(task):
        return redis.hgetall(f"{namespace}:{{default}}:t:{task.id}")

    omitted, passed = mail.enqueue(1), mail.enqueue(1, None, urgent=False)
    assert stored(passed).keys() == {b"msg", b"state", b"enqueued_at"}
    assert stored(omitted)[b"defaults"] == b"limit urgent"
    assert stored(omitted)[b"msg"] == stored(passed)[b"msg"].replace(passed.id.encode(), omitted.id.encode())
    mail.using(unique="1h").enqueue(1)
    with pytest.raises(DuplicateTask):
        mail.using(unique="1h").enqueue(1, urgent=False)
