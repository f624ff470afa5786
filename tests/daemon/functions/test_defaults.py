"""An argument that the caller did not pass is not stored, and so blocks no worker with other code."""

import sqlite3
from contextlib import closing
from hashlib import sha256

import pytest

from chronosd import Chain, Client, DuplicateTask, Inspector, State, TaskFailed, connect, handler
from chronosd.broker.message import decode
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


def test_the_worker_supplies_its_own_defaults(daemon, client, mail, audit):
    one = daemon(config=CONFIG, handlers=OLDER).start()
    assert ending(client, mail.enqueue(2**63 - 1)) == [2**63 - 1, 10, {}]
    assert ending(client, mail.using(headers={"a": "b"}, key="k").enqueue(1, 5)) == [1, 5, {"a": "b"}]
    assert [ending(client, task) for task in client.enqueue_many([mail.bind(3)])] == [[3, 10, {}]]
    assert "language: Field required" in ending(client, audit.enqueue(1))

    assert POSTPONED in ending(client, mail.enqueue(1, urgent=False))
    with pytest.raises(TaskFailed, match="limit: Input should be a valid integer"):
        mail.enqueue(1, None).result(timeout=LONG_S)

    done = mail.enqueue(4)
    assert done.result(timeout=LONG_S) == [4, 10, {}]
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        inspector.run_task(done.id)
    assert ending(client, done) == [4, 10, {}]


def test_a_debounced_task_has_the_arguments_of_the_last_call(daemon, client, mail):
    first, second = (mail.using(debounce="1h", debounce_key=name) for name in "ab")
    first.enqueue(1, urgent=True), second.enqueue(1)
    omitted, passed = first.enqueue(2), second.enqueue(2, 5, urgent=True)
    one = daemon(config=CONFIG, handlers=OLDER).start()
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        inspector.run_task(omitted.id), inspector.run_task(passed.id)
    assert ending(client, omitted) == [2, 10, {}]
    assert POSTPONED in ending(client, passed)


def test_the_marks_that_1_3_0_stored_are_still_read(daemon, client, redis, ns, mail):
    """The second marks are those of a workflow's task."""
    tasks = [mail.enqueue(1, None, urgent=False) for _ in range(2)]
    for task, marks in zip(tasks, ("limit urgent", "limit=89f69fcc urgent=2c555159"), strict=True):
        redis.hset(ns.queue("default").task(task.id), mapping={"traceparent": "", "defaults": marks})
    daemon(config=CONFIG, handlers=OLDER).start()
    assert [ending(client, task) for task in tasks] == [[1, 10, {}]] * 2


def test_no_form_of_call_stores_a_default(client, redis, ns):
    @handler("notify")
    def notify(user: int, api_key: str = "hunter2"): ...

    notify.enqueue(1)
    notify.using(unique="1h").enqueue(2)
    notify.using(debounce="1h").enqueue(3)
    client.enqueue("notify", {"user": 4})
    client.enqueue_chain(Chain().then(notify.bind(5)).then("notify", {"user": 6}))
    client.schedule("daily", notify.bind(7), every="1d")
    with closing(sqlite3.connect(":memory:")) as database:
        database.execute(DDL["sqlite"])
        notify.using(transaction=database.cursor(), unique="1h").enqueue(8)
        assert "hunter2" not in str(database.execute("SELECT * FROM chronosd_outbox").fetchall())
    queue = ns.queue("default")
    payloads = [decode(redis.hget(key, "msg")).payload for key in redis.scan_iter(queue.task("*"))]
    assert sorted(payloads) == [b'{"user":%d}' % user for user in range(1, 6)]
    assert b"hunter2" not in redis.hget(queue.timetable, "daily")


@pytest.mark.parametrize("declarations", [True, False])
def test_unique_and_debounce_compare_with_the_defaults_filled_in(redis_url, redis, ns, declarations):
    unset = object()

    @handler("mail")
    def mail(user_id: int, since=unset, *, urgent: bool = False): ...

    with Client(redis_url, namespace=ns.prefix, timeout=LONG_S, declarations=declarations) as client:
        first = client.enqueue(mail.bind(1), unique="1h")
        for equal in (mail.bind(1, urgent=False), mail.bind(1, unset)):
            with pytest.raises(DuplicateTask):
                client.enqueue(equal, unique="1h")
        calls = [mail.bind(2), mail.bind(2, urgent=False), mail.bind(2, urgent=True)]
        ids = [client.enqueue(call, debounce="1h").id for call in calls]
    assert ids[0] == ids[1] != ids[2]
    # The lock that 1.3.0 and chronos-go take for these arguments.
    digest = sha256(b'{"user_id":1,"urgent":false}').hexdigest()
    assert redis.get(ns.queue("default").unique("mail", digest)) == first.id.encode()
