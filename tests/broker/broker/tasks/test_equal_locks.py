"""The keys by which equal arguments find each other: their lifetime, and other versions' keys."""

from dataclasses import dataclass
from hashlib import sha256

import pytest

from chronosd import DuplicateTask, Kind, handler
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import enqueue
from chronosd.broker.tasks.finish import Archived, Completed, Retained, Retried
from chronosd.client.catalog import describe
from chronosd.client.outbox.encoding import draft_of_row, draft_outbox_task
from chronosd.handlers.kind import declarations
from tests.support.apps.application import own_application  # noqa: F401 - a fixture


@dataclass
class Payment:
    order: int
    cents: float = 5


PAY = Kind("pay", Payment, queue="q")
SPELLINGS = (Payment(1, 5), Payment(1, 5.0), {"order": 1, "cents": 5}, {"order": 1})
both_options = pytest.mark.parametrize("option", ["unique", "debounce"])


def task_of(client, args, option="unique"):
    """The id of the task that stands for this call."""
    try:
        return client.enqueue(PAY, args, **{option: "1h" if option == "unique" else 0}).id
    except DuplicateTask as duplicate:
        return duplicate.task_id


def task_of_release(bench, client, args, option):
    """The same for a producer that knows only a task's own key, as Go and 0.3.0 do."""
    new = client.core.drafter.draft(PAY, args, **{option: "1h"}).new
    flow = new.flow and new.flow._replace(normal="", verbatim="")
    (reply,) = bench.run(enqueue(bench.queue, [new._replace(flow=flow)]))
    return new.id if isinstance(reply, str) else reply.task_id


def keys_of(bench, option="unique"):
    return bench.redis.keys(f"{bench.namespace.prefix}:{{q}}:{option}*")


def test_a_task_keeps_the_keys_that_releases_compute(client, bench):
    digest = sha256(b'{"order":1,"cents":5.0}').hexdigest()
    pointer = bench.queue.debounce(sha256(f"pay\0\0\0{digest}".encode()).hexdigest())
    for option, key in (("unique", bench.queue.unique("pay", digest)), ("debounce", pointer)):
        assert task_of(client, Payment(1, 5.0), option).encode() == bench.redis.get(key)


@both_options
@pytest.mark.parametrize(("old", "new"), [(0, 0), (1, 1), (2, 2), (3, 3), (0, 2), (2, 0), (2, 1), (2, 3)])
def test_the_task_of_a_release_counts(client, bench, option, old, new):
    assert task_of_release(bench, client, SPELLINGS[old], option) == task_of(client, SPELLINGS[new], option)


@both_options
def test_deleting_a_task_leaves_no_key(client, bench, option):
    (task_id,) = {task_of(client, args, option) for args in SPELLINGS}
    client.cancel(task_id, "q")
    assert not keys_of(bench, option)


def test_delivering_a_debounced_task_leaves_no_key(client, bench):
    bench.group()
    task_of(client, SPELLINGS[0], "debounce")
    bench.fetch()
    assert not keys_of(bench, "debounce")


@pytest.fixture
def active(client, bench):
    """The entry and message of a unique task with an alias."""
    bench.group()
    task_id = task_of(client, SPELLINGS[1])
    return bench.fetch()[0].entry, bench.stored(task_id)


@pytest.mark.parametrize("script", ["complete", "retain"])
def test_success_leaves_no_key(bench, active, script):
    entry, message = active
    end = Retained(entry, message) if script == "retain" else Completed(entry, message.id, message.unique_key)
    bench.run(getattr(finish, script)(bench.queue, [end]))
    assert not keys_of(bench)


def test_a_retry_lengthens_the_alias_with_the_lock(bench, active):
    entry, message = active
    bench.run(finish.retry(bench.queue, [Retried(entry, message.id, message, 86_400)]))
    assert [bench.redis.ttl(key) > 86_400 for key in keys_of(bench)] == [True, True]


def test_an_alias_that_another_version_leaves_locks_nothing(client, bench, active):
    _, message = active
    bench.redis.delete(message.unique_key)
    assert task_of(client, SPELLINGS[0]) != message.id


@pytest.mark.parametrize("args", SPELLINGS)
def test_a_dead_letter_runs_again_only_without_an_equal_task(client, inspector, bench, active, args):
    entry, message = active
    bench.run(finish.archive(bench.queue, [Archived(entry, message.id, message)]))
    assert not keys_of(bench)
    other = task_of(client, args)
    with pytest.raises(DuplicateTask):
        inspector.run_task(message.id, "q")
    client.cancel(other, "q")
    inspector.run_task(message.id, "q")
    assert task_of(client, args) == message.id


@both_options
@pytest.mark.parametrize("args", SPELLINGS)
def test_a_relayed_row_finds_an_equal_task(client, bench, option, args):
    first = task_of(client, SPELLINGS[1], option)
    relayed = draft_of_row(draft_outbox_task(client.core.drafter, PAY, args, {option: "1h"}).row).new
    assert not relayed.headers
    assert bench.run(enqueue(bench.queue, [relayed]))[0].task_id == first


@pytest.mark.usefixtures("own_application")
def test_publishing_does_not_use_up_a_default():
    numbers = iter([1])

    @handler("k")
    def function(rest=numbers, copies: int = 2): ...

    assert describe(declarations[-1]).shape == {"defaults": {"copies": 2}}
    assert list(numbers) == [1]
