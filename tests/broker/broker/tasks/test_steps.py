"""What attempts store with their tasks, in Redis."""

from collections.abc import Callable

import pytest

from chronosd.broker.admin import actions
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.consume import Fetched
from chronosd.broker.tasks.finish import Retried
from chronosd.broker.tasks.steps import (
    ASLEEP_NOTE,
    CANCELLED_NOTE,
    Found,
    Stored,
    error_field,
    found_in,
    note_field,
    read_attempt,
    store_steps,
)
from tests.support.queues.bench import Bench
from tests.support.queues.go import Go

CHARGED = {"step:charge": b'"ch_1"'}


def store(bench: Bench, run: Fetched, fields: dict[str, bytes]) -> list[bytes]:
    lost, missing, _ = bench.run(store_steps(bench.queue, [Stored(run.entry, run.task_id, fields)]))
    assert not missing
    return list(lost)


def retry(bench: Bench, run: Fetched) -> None:
    assert bench.run(finish.retry(bench.queue, [Retried(run.entry, run.task_id, None, 0.0)])) == []


def test_what_is_stored_is_read_with_the_message_of_the_next_attempt(bench: Bench) -> None:
    run = bench.take()
    assert isinstance(run.msg, bytes)
    assert store(bench, run, CHARGED) == []
    assert store(bench, run, {"step:ship": b"7", "cursor": b"[1]"}) == []
    retry(bench, run)
    (again,) = bench.fetch()
    fields = {**CHARGED, "step:ship": b"7", "cursor": b"[1]"}
    assert isinstance(again.msg, list)
    assert found_in(again.msg) == (run.msg, fields)
    assert bench.run(read_attempt(bench.queue, "a")) == Found(run.msg, fields)
    bench.look().check()
    assert bench.done(again) == []
    assert bench.look().hashes == {}


def test_steps_that_would_make_the_reply_too_long_are_read_alone(bench: Bench) -> None:
    bench.group()
    for name in "abcdef":
        bench.add(name)
    for run in bench.fetch():
        store(bench, run, {f"step:{n}": b"1" * 65_000 for n in range(16)})
        retry(bench, run)
    again = [run.msg for run in bench.fetch()]
    assert [type(msg) for msg in again] == [list] * 3 + [int] * 3


def test_a_task_without_steps_is_fetched_with_its_message_also_when_it_is_retried(bench: Bench) -> None:
    run = bench.take()
    retry(bench, run)
    (again,) = bench.fetch()
    assert again.msg == run.msg


def test_a_run_that_lost_its_task_stores_nothing(bench: Bench) -> None:
    run = bench.take()
    retry(bench, run)
    assert store(bench, run, CHARGED) == [run.entry]
    (again,) = bench.fetch()
    assert store(bench, run, CHARGED) == [run.entry]
    assert store(bench, again, {"step:charge": b"2"}) == []
    assert bench.hash()["step:charge"] == "2"


def test_a_deleted_task_is_not_lost_and_does_not_come_back(bench: Bench) -> None:
    """Its run goes on to its end: no other worker has the task."""
    run = bench.take()
    bench.redis.delete(bench.queue.task("a"))
    assert store(bench, run, CHARGED) == []
    assert bench.hash() == {}


def test_a_task_that_another_run_has_ended_is_missing(bench: Bench) -> None:
    run = bench.take()
    retry(bench, run)
    assert bench.done(*bench.fetch()) == []
    late = store_steps(bench.queue, [Stored(run.entry, run.task_id, CHARGED)])
    assert bench.run(late) == ([], [run.entry], [])
    bench.redis.delete(bench.queue.stream)
    assert bench.run(late) == ([], [run.entry], [])
    assert bench.hash() == {}


def test_the_result_of_a_step_forgets_crashes_and_a_cursor_does_not(bench: Bench) -> None:
    """A task that survives many crashes, and gets on between them, is not archived for their number. One row
    that kills its worker each time still is: the rows before it are repeated, and set the cursor again."""
    run = bench.take()
    bench.redis.hset(bench.queue.task("a"), "crashes", "2")
    store(bench, run, {"cursor": b"1"})
    store(bench, run, {error_field("1", "charge"): b'{"error":"declined"}\n'})
    assert bench.hash()["crashes"] == "2"
    store(bench, run, {"steps": b"1", **CHARGED})
    assert "crashes" not in bench.hash()


def end_after_a_step(bench: Bench, ended: str) -> None:
    run = bench.take()
    store(bench, run, CHARGED)
    message = bench.message("a", retention=60)
    if ended == "archived":
        bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", message)]))
    else:
        bench.run(finish.retain(bench.queue, [finish.Retained(run.entry, message)]))


@pytest.mark.parametrize(
    ("ended", "from_start", "left"),
    [("archived", False, CHARGED), ("archived", True, {}), ("completed", False, {})],
)
def test_a_dead_letter_that_is_run_again_keeps_its_steps(
    bench: Bench, ended: str, from_start: bool, left: dict[str, bytes]
) -> None:
    """Its card was charged. A completed task has done its work, and is run again to repeat it."""
    end_after_a_step(bench, ended)
    assert (
        bench.runner.drive(actions.run_task(bench.queue, "a", forget="steps" if from_start else ""))
        == "moved"
    )
    bench.fetch()
    assert bench.run(read_attempt(bench.queue, "a")).fields == left


AFTER_GO = {
    "dead letter rerun": ("archived", lambda go: go.run_task("a"), CHARGED),
    "completed task rerun": ("completed", lambda go: go.run_task("a"), {}),
    "new task": ("archived", lambda go: go.enqueue("a", retention=60), {}),
    "new task with odd text": ("archived", lambda go: go.enqueue("a", kind='"state":5'), {}),
    "new delayed task": ("archived", lambda go: (go.schedule("a", 0), go.forward()), {}),
    "new task run early": ("archived", lambda go: (go.schedule("a", 2**32), go.run_task("a")), {}),
}


@pytest.mark.parametrize(("ended", "act", "left"), AFTER_GO.values(), ids=AFTER_GO)
def test_of_the_ids_that_chronos_go_queues_again_only_a_dead_letter_keeps_its_steps(
    bench: Bench, ended: str, act: Callable[[Go], object], left: dict[str, bytes]
) -> None:
    end_after_a_step(bench, ended)
    act(Go(bench))
    (run,) = bench.fetch()
    assert (found_in(run.msg)[1] if isinstance(run.msg, list) else {}) == left
    assert bench.run(read_attempt(bench.queue, "a")).fields == left


def test_a_failed_clean_up_that_chronos_go_reruns_is_continued(bench: Bench) -> None:
    end_after_a_step(bench, "archived")
    note = {ASLEEP_NOTE: b'{"cleans_up":true}\n', CANCELLED_NOTE: b'{"at":["ship"]}\n'}
    bench.redis.hset(bench.queue.task("a"), mapping=note)
    Go(bench).run_task("a")
    bench.fetch()
    assert bench.run(read_attempt(bench.queue, "a")).fields == CHARGED | note


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_chronos_go_reruns_with_its_steps_a_dead_letter_that_no_worker_has_written(
    bench: Bench, is_cancelled: bool
) -> None:
    run = bench.take()
    store(bench, run, CHARGED)
    if is_cancelled:
        retry(bench, run)
        for _ in range(2):  # the second time, it is cancelled between its rerun and its delivery
            bench.runner.drive(actions.cancel_task(bench.queue, "a"))
            assert Go(bench).run_task("a")
    else:
        bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", None)]))
        assert Go(bench).run_task("a")
    (again,) = bench.fetch()
    assert isinstance(again.msg, list)
    assert (found_in(again.msg)[1], bench.stored()) == (CHARGED, bench.message("a"))


def test_a_dead_letter_that_chronos_go_reruns_no_longer_counts_as_cancelled(bench: Bench) -> None:
    """Otherwise its next failure would be reported as that cancellation."""
    end_after_a_step(bench, "archived")
    bench.redis.hset(bench.queue.task("a"), mapping={"cancel": "0-0", "error": "cancelled"})
    Go(bench).run_task("a")
    bench.fetch()
    assert not bench.hash().keys() & {"cancel", "error"}


def test_chronos_go_reruns_a_task_that_has_cleaned_up_from_its_start(bench: Bench) -> None:
    end_after_a_step(bench, "archived")
    bench.redis.hset(bench.queue.task("a"), note_field("cancelled"), b'{"step":"release"}\n')
    Go(bench).run_task("a")
    bench.fetch()
    assert bench.run(read_attempt(bench.queue, "a")).fields == {}


def test_chronos_go_reruns_a_cancelled_parent_as_chronosd_does(bench: Bench) -> None:
    end_after_a_step(bench, "archived")
    bench.redis.hset(bench.queue.task("a"), mapping={"cancel": "0-0", "step:pay": b'{"child":"c0ffee"}\n'})
    Go(bench).run_task("a")
    bench.fetch()
    assert note_field("orphan c0ffee") in bench.hash()


def test_what_an_earlier_task_of_the_same_id_has_left_is_deleted(bench: Bench) -> None:
    """chronos-go stores a new task under an id in use, and leaves the other fields of the hash."""
    run = bench.take()
    store(bench, run, {**CHARGED, "cursor": b"9", "progress": b"[]"})
    bench.run(finish.archive(bench.queue, [finish.Archived(run.entry, "a", None)]))
    Go(bench).enqueue("a")
    (new,) = bench.fetch()
    assert isinstance(new.msg, bytes)
    retry(bench, new)  # it has failed before its first step
    (again,) = bench.fetch()
    assert again.msg == new.msg
    assert bench.run(read_attempt(bench.queue, "a")).fields == {}


def test_a_command_that_arrives_twice_and_late_deletes_no_step(bench: Bench) -> None:
    """The first one of an attempt deleted what an earlier task had left, and with it the steps since."""
    run = bench.take()
    store(bench, run, CHARGED)
    store(bench, run, {"step:ship": b"7"})
    store(bench, run, CHARGED)
    assert bench.run(read_attempt(bench.queue, "a")).fields == {**CHARGED, "step:ship": b"7"}


def test_a_task_keeps_its_steps_while_chronos_go_has_it(bench: Bench) -> None:
    run = bench.take()
    store(bench, run, CHARGED)
    retry(bench, run)
    go = Go(bench)
    ((entry, message),) = go.dequeue()
    go.retry(entry, message, at=0)
    go.forward()
    (again,) = bench.fetch()
    assert isinstance(again.msg, list)
    assert found_in(again.msg)[1] == CHARGED


def test_steps_are_stored_at_the_servers_memory_limit(fresh_bench: Bench) -> None:
    """Otherwise what was called would be called again, and the tasks that could free memory would not end."""
    run = fresh_bench.take()
    fresh_bench.redis.config_set("maxmemory", "1")
    assert store(fresh_bench, run, CHARGED) == []
    fresh_bench.redis.config_set("maxmemory", "0")
    assert fresh_bench.hash()["step:charge"] == '"ch_1"'


def test_a_thousand_results_are_stored_at_once(bench: Bench) -> None:
    run = bench.take()
    fields = {f"step:{i}": b"%d" % i for i in range(1000)}
    assert store(bench, run, fields) == []
    assert bench.run(read_attempt(bench.queue, "a")).fields == fields
