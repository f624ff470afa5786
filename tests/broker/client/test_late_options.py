"""A worker applies the declared options to tasks that were enqueued by name before any worker had started."""

import json
from collections import Counter

from chronosd import Chain, Client, State, Worker, current_task, handler
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S, wait_until

CRASHED = {"retried": 1, "last_err": "the worker was killed"}


def test_the_declaration_applies_unless_the_call_has_set_the_option(
    own_application,  # noqa: F811
    redis_url,
    namespace,
):
    with (
        Client(redis_url, namespace=namespace, timeout=LONG_S) as client,
        Client(redis_url, namespace=namespace, timeout=LONG_S, declarations=False) as ignoring,
    ):
        failed = client.enqueue("charge", {"name": "failed"})
        kept = client.enqueue("note", {"name": "kept"})
        discarded = client.enqueue("drop")
        client.enqueue_many([("note", {"name": "many"})])
        client.enqueue("note", {"name": "own"}, max_retry=25)
        ignoring.enqueue("note", {"name": "ignoring"})
        client.enqueue_chain(Chain().then("note", {"name": "first"}).then("note", {"name": "second"}))
        client.enqueue_chain(
            Chain().then("charge", {"name": "ok"}).then("note", {"name": "next"}, max_retry=7)
        )
        charges, limits = Counter(), {}

        @handler("charge", max_retry=0)
        def charge(name: str) -> None:
            charges[name] += 1
            if name == "failed":
                raise RuntimeError("declined")

        @handler("drop", max_retry=0, discard=True)
        def drop() -> None:
            raise RuntimeError("declined")

        @handler("note", max_retry=2, retention="1h")
        def note(name: str) -> str:
            limits[name] = current_task().max_retry
            return name

        with Worker([charge, drop, note], redis=redis_url, namespace=namespace):
            wait_until(lambda: len(limits) == 7 and client.status(failed).state is State.ARCHIVED)
            wait_until(lambda: client.status(discarded).state is None)
            assert client.result(kept, timeout=LONG_S) == "kept"
    assert charges == {"failed": 1, "ok": 1}
    assert limits == {"kept": 2, "many": 2, "first": 2, "second": 2, "own": 25, "ignoring": 25, "next": 7}


def test_a_crash_does_not_repeat_a_task_that_declares_no_retries(
    own_application,  # noqa: F811
    redis,
    redis_url,
    namespace,
    ns,
):
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        task = client.enqueue("charge")
        # What the recoverer stores after a crash, because it sees the default of 25 retries.
        key = ns.queue("default").task(task.id)
        redis.hset(key, "msg", json.dumps(json.loads(redis.hget(key, "msg")) | CRASHED))
        charges = []

        @handler("charge", max_retry=0, retention="1h")
        def charge() -> None:
            charges.append(1)

        with Worker([charge], redis=redis_url, namespace=namespace):
            wait_until(lambda: client.status(task).done)
        status = client.status(task)
    assert (charges, status.state, status.error) == ([], State.ARCHIVED, "the worker was killed")
