"""The attempts that a task keeps, and how programs read them."""

import json

import pytest

from chronosd import Inspector
from chronosd.broker.admin import inspect
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.attempts import TaskAttempt, attempt_fields
from chronosd.broker.tasks.finish import Archived, Requeued, Retained, Retried
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S


def fail(bench: Bench, number: int, error: str = "OSError: no", stack: str = "") -> None:
    """One attempt of the task "a" fails; it is ready again at once."""
    (run,) = bench.fetch()
    fields = attempt_fields(number, 100.0 + number, 0.25, "w1", "failed", error, stack)
    bench.run(finish.retry(bench.queue, [Retried(run.entry, "a", None, 0, fields)]))


def attempts(bench: Bench) -> tuple[TaskAttempt, ...]:
    found = bench.run(inspect.show_task(bench.queue, "a"))
    assert found is not None
    return found.attempts


def test_the_newest_ten_attempts_are_kept_and_the_newest_stack(bench: Bench) -> None:
    bench.group()
    bench.add("a")
    for number in range(1, 14):
        fail(bench, number, stack=f"stack {number}" if number < 12 else "")
    assert [one.attempt for one in attempts(bench)] == list(range(4, 14))
    assert json.loads(bench.hash()["attempts"])[-1] == {
        "attempt": 13,
        "at": 113.0,
        "took_s": 0.25,
        "worker": "w1",
        "outcome": "failed",
        "error": "OSError: no",
    }
    assert attempts(bench)[0].started_at == 103.75
    assert bench.hash()["stack"] == "stack 11"


@pytest.mark.parametrize("error", ['{"attempt":1,"at":2}]', '"}]', "\\", "é" * 10_000, ""], ids=range(5))
def test_no_text_of_an_error_can_end_the_list(bench: Bench, error: str) -> None:
    bench.group()
    bench.add("a")
    for number in range(1, 13):
        fail(bench, number, error)
    assert [one.attempt for one in attempts(bench)] == list(range(3, 13))
    assert {one.error for one in attempts(bench)} == {error if len(error) < 500 else "é" * 499 + "…"}


def test_a_success_adds_nothing_and_what_is_kept_can_still_be_read(bench: Bench) -> None:
    bench.group()
    bench.add("a")
    fail(bench, 1)
    before = bench.hash()["attempts"]
    (run,) = bench.fetch()
    bench.run(finish.retain(bench.queue, [Retained(run.entry, bench.message("a", retention=60))]))
    assert bench.hash()["attempts"] == before


def test_an_attempt_is_noted_with_a_task_that_is_handed_back(bench: Bench) -> None:
    run = bench.take("a")
    noted = attempt_fields(1, 5.0, None, "w1", "interrupted", "was running when its worker died")["attempts"]
    bench.run(finish.requeue(bench.queue, [Requeued(run.entry, "a", False, noted)]))
    assert attempts(bench) == (
        TaskAttempt(1, 5.0, None, "w1", "interrupted", "was running when its worker died"),
    )
    assert bench.look().waiting == ["a"]


def test_programs_get_typed_values_also_of_what_version_0_1_has_written(bench: Bench, bench_url: str) -> None:
    run = bench.take("a")
    evidence = b'[{"cause":"worker killed by signal 9","worker":"w1","at":1.5,"stack":"in hang"}, 7]'
    fields = {"evidence": evidence, **attempt_fields(2, 3.0, 0.5, "w2", "failed", "OSError: no")}
    bench.run(finish.archive(bench.queue, [Archived(run.entry, "a", None, fields)]))
    with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        found = inspector.show_task("q", "a")
    assert found.attempts == (
        TaskAttempt(0, 1.5, None, "w1", "interrupted", "worker killed by signal 9"),
        TaskAttempt(2, 3.0, 0.5, "w2", "failed", "OSError: no"),
    )
    assert found.stack == "in hang"
    assert not {"attempts", "stack", "evidence"} & found.fields.keys()


def test_a_task_of_chronos_go_has_none(bench: Bench) -> None:
    bench.redis.hset(bench.queue.task("a"), mapping={"msg": "{}", "state": "1"})
    found = bench.run(inspect.show_task(bench.queue, "a"))
    assert found is not None
    assert (found.attempts, found.stack) == ((), "")
