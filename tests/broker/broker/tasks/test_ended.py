"""How the records of ended tasks are stored and trimmed."""

import uuid

import pytest

from chronosd.broker.tasks.ended import add_ended, decode, encode
from chronosd.config.schema import HistoryConfig
from chronosd.errors import BrokerRefused
from tests.support.queues.ended import add, record

MAX_SIZE = 128 << 10


def ids_in(inspector):
    return [task.id for task in inspector.ended_tasks(limit=10_000).tasks]


@pytest.mark.parametrize(("per_entry", "length"), [(1, 20), (64, 20), (1, 500), (2, 480), (64, 500)])
def test_after_ten_times_as_many_records_as_fit_the_key_has_about_its_size(bench, per_entry, length):
    line = record(str(uuid.uuid4()), args="a" * length, ending="r" * length)
    (command, *more) = add_ended(bench.queue, HistoryConfig(max_size=MAX_SIZE), [line] * per_entry)
    for _ in range(10):
        bench.runner.run_many([command, *more] * (MAX_SIZE // (len(line) * per_entry) + 1))
    assert 0.7 * MAX_SIZE < bench.redis.memory_usage(bench.queue.ended, samples=0) <= 1.2 * MAX_SIZE


def test_the_oldest_records_are_deleted_first_also_after_the_size_was_lowered(bench, inspector):
    add(bench, [record(str(n), ended_at=float(n), args="a" * 400) for n in range(1000)])
    assert len(ids_in(inspector)) == 1000
    add(bench, [record("1000", ended_at=1000.0)], max_size="64KiB")
    kept = ids_in(inspector)
    assert 80 < len(kept) < 150
    assert kept == [str(1000 - n) for n in range(len(kept))]


def test_old_records_are_deleted_and_the_key_expires_without_a_worker(bench, inspector):
    now_ms = bench.redis.time()[0] * 1000
    for task_id, age_s in (*(("old", 4000 - n) for n in range(300)), ("recent", 1800)):
        fields = {"from": 0, "to": 0, "values": 1, "records": record(task_id)}
        bench.redis.xadd(bench.queue.ended, fields, id=f"{now_ms - age_s * 1000}-0")
    add(bench, [record("new")], keep="1h")
    assert ids_in(inspector) == ["new", "recent"]
    assert 3000 < bench.redis.ttl(bench.queue.ended) <= 3600


def test_entries_of_other_programs_and_damaged_lines_are_skipped(bench, inspector):
    bench.redis.xadd(bench.queue.ended, {"other": "program"})
    add(bench, [b"\xff", b"[1]", b'{"a":1}', record("typed", attempt="x"), record("good")])
    assert ids_in(inspector) == ["good"]


def test_a_later_version_may_append_items():
    assert decode("q", record("a").decode()[:-1] + ',"later"]').id == "a"


@pytest.mark.parametrize("task_id", ["x" * 100_000, "\ud800"], ids=["huge", "surrogate"])
def test_any_id_gives_a_short_line(task_id):
    line = encode((task_id, "send", "succeeded", 1.0, None, 1, "w", "", "", ""))
    assert len(line) < 1000
    assert decode("q", line.decode()).kind == "send"


def test_a_full_server_refuses_records(fresh_bench):
    add(fresh_bench, [record("a")])
    (command,) = add_ended(fresh_bench.queue, HistoryConfig(), [record("b")])
    fresh_bench.redis.config_set("maxmemory", 1)
    with pytest.raises(BrokerRefused, match="OOM"):
        fresh_bench.run(command)
    assert fresh_bench.redis.xlen(fresh_bench.queue.ended) == 1
