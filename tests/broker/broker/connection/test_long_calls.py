"""No request has more than the 3,999 arguments that ElastiCache Serverless allows."""

import pytest

from chronosd import Client, Group
from chronosd.broker.commands import MAX_ARGUMENTS, fitted, redis_command, script
from chronosd.broker.connection import sync_runner
from chronosd.broker.tasks import consume
from chronosd.broker.tasks.finish import Archived, archive
from tests.support.waiting import LONG_S

LIMIT = 3999


@pytest.fixture
def lengths(monkeypatch):
    """The number of words of each request that is sent."""
    seen, send = [], sync_runner.SyncRunner._send

    def counting(self, connection, commands):
        seen.extend(len(command.words) for command in commands)
        send(self, connection, commands)

    monkeypatch.setattr(sync_runner.SyncRunner, "_send", counting)
    return seen


@pytest.mark.parametrize("count", [MAX_ARGUMENTS - 1, MAX_ARGUMENTS, MAX_ARGUMENTS + 1, 20_000])
def test_a_script_gets_every_argument_unchanged(runner, count):
    awkward = [b"", b"$3\r\nabc\r\n", b"\x00\xff", b"\r\n"]
    words = [awkward[n % 5] if n % 5 < 4 else b"%d" % n for n in range(count)]
    prelude = script("not_owned").source.partition("\nend\n")[0]
    sent = redis_command("EVAL", f"{prelude}\nend\nreturn ARGV", 0, *fitted(words))
    assert len(sent.words) <= LIMIT
    assert runner.run(sent, timeout_s=LONG_S) == words


def test_tasks_with_keys_are_enqueued_in_order_and_archived_together(bench, bench_url, namespace, lengths):
    with Client(bench_url, namespace=namespace, timeout=LONG_S) as client:
        infos = client.enqueue_many([("k", n, {"queue": "q", "key": "a"}) for n in range(500)])
    entries = bench.redis.xrange(bench.queue.stream)
    assert [fields[b"task_id"].decode() for _, fields in entries] == [info.id for info in infos]
    bench.group()
    fetched = []
    while len(fetched) < 500:
        fetched += bench.run(consume.fetch(bench.queue, "c", 500)).tasks
    dead = [Archived(task.entry, task.task_id, None, {"error": "x", "stack": "y"}) for task in fetched]
    assert bench.run(archive(bench.queue, dead)) == []
    assert bench.redis.zcard(bench.queue.archived) == 500
    assert MAX_ARGUMENTS < max(lengths) <= LIMIT


def test_a_large_group_is_opened_by_one_request(bench, bench_url, namespace, lengths):
    group = Group()
    for n in range(1000):
        group = group.add("k", n, queue="q")
    with Client(bench_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue_group(group.on_complete("k", queue="q"))
    assert bench.redis.xlen(bench.queue.stream) == 1000
    assert MAX_ARGUMENTS < max(lengths) <= LIMIT
