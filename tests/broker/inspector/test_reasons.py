"""Dead letters by reason: what belongs together, ``chronosd task errors``, running those of one reason."""

import shlex
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from chronosd import Inspector
from chronosd.broker.admin.facts import ListedTask
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.finish import Archived
from chronosd.cli.main import main
from chronosd.errors import InvalidTask
from chronosd.inspector.reasons import Reasons, causes_of, has_reason
from chronosd.task import State
from chronosd.web.console.attention import items
from chronosd.web.console.dead_letters import read_dead_letters
from tests.support.queues.bench import Bench


def letter(task_id: str, error: str, at: float = 0.0, kind: str = "k") -> ListedTask:
    return ListedTask("q", State.ARCHIVED, task_id, kind=kind, last_err=error, at=at)


@pytest.mark.parametrize(
    ("errors", "expected"),
    [
        (["SMTPError: user 1 refused", "SMTPError: user 22 refused"], {"SMTPError: user … refused": 2}),
        (["NotFound: 1234", "NotFound: 77", "NotFound: 8"], {"NotFound: …": 3}),
        (["E: no user ann", "E: no user bob"], {"E: no user ann": 1, "E: no user bob": 1}),
        (["OSError: a1 b2 gone now ok", "OSError: a3 b4 gone now ok"], {"OSError: … gone now ok": 2}),
        (["KeyError: 'price'", "KeyError: 'stock'"], {"KeyError: 'price'": 1, "KeyError: 'stock'": 1}),
        (["E: 404 Gone for x1", "E: 503 Busy for x2"], {"E: 404 Gone for x1": 1, "E: 503 Busy for x2": 1}),
        (["KeyError: 17", "KeyError: 18", "KeyError: 'price'"], {"KeyError: …": 2, "KeyError: 'price'": 1}),
        (["E: user 404 refused", "E: user 405 refused"], {"E: user … refused": 2}),
        (["ValueError: a b c", "TypeError: a b c"], {"ValueError: a b c": 1, "TypeError: a b c": 1}),
        (["TimeoutError", "TimeoutError: no answer"], {"TimeoutError": 1, "TimeoutError: no answer": 1}),
        (["", " \n"], {"no error recorded": 2}),
        (["E: one\ntwo", "E: one\nthree"], {"E: one two": 1, "E: one three": 1}),
    ],
    ids=lambda value: None if isinstance(value, dict) else value[0],
)
def test_errors_that_differ_in_ids_have_one_reason(errors: list[str], expected: dict[str, int]) -> None:
    reasons = Reasons("q")
    letters = [letter(str(number), error) for number, error in enumerate(errors)]
    for one in letters:
        reasons.add(one)
    assert {one.error: one.count for one in reasons.all} == expected
    for one in reasons.all:
        assert sum(has_reason(task, one.name) for task in letters) == one.count


@pytest.mark.parametrize(
    "error",
    [
        "HTTPError: HTTP {status} from https://hooks.example.net/{n}",
        "RuntimeError: partner returned {status} for order {n}",
        "RuntimeError: the endpoint responded with {status} after {n} ms",
        "DeliveryFailed: delivery {n} failed, status={status},attempt={n}",
        "HTTPError: {status} Server Error: for url: https://example.net/{n}",
        "HTTPStatusError: Client error '{status} ' for url 'https://example.net/{n}'",
        "HTTPError: HTTP Error {status}: request {n}",
        "ClientResponseError: {status}, message='', url='https://example.net/{n}'",
        "APIStatusError: Error code: {status} - request {n}",
        "ClientError: An error occurred ({status}) when reading part {n}",
        "ApiError: {status} for {n}",
    ],
)
def test_http_statuses_are_never_merged(error: str) -> None:
    letters = [
        letter("t", error.format(status=s, n=n)) for s in (503, 410, 401) for n in (7, 404, 500, 12345)
    ]
    reasons = Reasons("q")
    for one in letters:
        reasons.add(one)
    for found in (reasons.all, causes_of(reasons.all)):
        assert [one.count for one in found] == [4, 4, 4]
        for one, status in zip(found, ("503", "410", "401"), strict=True):
            assert status in one.error
            assert sum(has_reason(task, one.name) for task in letters) == 4


@pytest.mark.parametrize(
    "error",
    [
        "ValueError: order {n}: Card declined",
        "KeyError: {n}",
        "TimeoutError: got {n} bytes in {n} ms at 12:00:{n}",
        "OSError: 10.0.{n}.1:{n} closed /files/{n}",
    ],
)
def test_numbers_in_the_range_of_http_statuses_are_still_identifiers(error: str) -> None:
    reasons = Reasons("q")
    for number in range(290, 610):
        reasons.add(letter("t", error.format(n=number)))
    assert [one.count for one in reasons.all] == [320]


def test_a_cause_spans_kinds_but_not_different_errors() -> None:
    errors = ["DBError: tenant 17 is unreachable", "DBError: tenant 18 is unreachable"]
    errors += ["DBError: deadlock on table orders", "ValueError: tenant 17 is unreachable"]
    letters = [letter("t", error, kind=f"k{number}") for number, error in enumerate(errors)]
    reasons = Reasons("q")
    for one in letters:
        reasons.add(one)
    first, *others = causes_of(reasons.all)
    assert (first.error, first.count, len(others)) == ("DBError: tenant … is unreachable", 2, 2)
    assert [has_reason(one, first.name) for one in letters] == [True, True, False, False]


def test_a_reason_says_which_words_differ_and_has_samples() -> None:
    reasons = Reasons("q")
    for number, host in enumerate(["smtp-1"] * 2 + ["smtp-2"] * 5):
        reasons.add(letter(f"t{number}", f"Disconnected: {host} closed the connection", at=float(number)))
    (one,) = reasons.all
    assert one.differences == {1: {"smtp-1": 2, "smtp-2": 5}}
    assert [sample.id for sample in one.samples] == ["t2", "t3", "t4", "t5", "t6"]


def test_a_reason_says_how_many_are_new_and_names_the_newest() -> None:
    reasons = Reasons("q")
    for number in range(5):
        reasons.add(letter(f"t{number}", "E: no", at=100.0 + number))
    reasons.add(letter("other", "E: no", kind="other"))
    reason = reasons.all[0]
    assert (reason.kind, reason.count, reason.count_since(103.0), reason.sample) == ("k", 5, 2, "t4")


def die(bench: Bench, errors: dict[str, str], **changes: Any) -> None:
    """Archives tasks with their errors."""
    bench.group()
    bench.add(*errors, **changes)
    made = [
        Archived(run.entry, run.task_id, bench.message(run.task_id, last_err=errors[run.task_id], **changes))
        for run in bench.fetch(count=500)
    ]
    bench.run(finish.archive(bench.queue, made))


def test_what_has_been_read_is_not_read_again(bench: Bench, inspector: Inspector) -> None:
    die(bench, {f"a{number:03}": "E: no" for number in range(450)})
    reasons = Reasons("q")
    assert [inspector.read_reasons(reasons) for _ in range(5)] == [True] * 4 + [False]
    assert (reasons.seen, reasons.total) == (450, 450)
    assert inspector.read_reasons(reasons) is False
    die(bench, {"b": "E: no"})
    inspector.run_task("a449", "q")  # the last one that was read
    inspector.run_task("a000", "q")
    assert inspector.read_reasons(reasons) is False
    assert (reasons.seen, reasons.all[0].sample) == (451, "b")


def test_only_the_newest_are_read(bench: Bench, inspector: Inspector) -> None:
    die(bench, {"a": "Old: no", "b": "Old: no"})
    die(bench, {"c": "New: no"})
    since = Reasons("q", since=bench.redis.zscore(bench.queue.archived, "c"))  # type: ignore[arg-type]
    for reasons in (Reasons("q", newest=1), since):
        inspector.read_reasons(reasons)
        assert [(one.error, one.count) for one in reasons.all] == [("New: no", 1)]


def test_those_of_one_reason_run_again_and_no_others(bench: Bench, inspector: Inspector) -> None:
    die(bench, {f"t{number}": f"SMTPError: user {number} refused" for number in range(5)})
    die(bench, {"x": "SMTPError: user 1 refused", "y": "SMTPError: host 1 down"}, kind="other")
    reasons = Reasons("q")
    inspector.read_reasons(reasons)
    name = reasons.all[0].name
    assert inspector.run_all("q", reason=name, dry_run=True).moved == 5
    inspector.run_task("t4", "q")
    assert inspector.run_all("q", reason=name).moved == 4, "the name is right without its sample"
    assert sorted(bench.look().waiting) == ["t0", "t1", "t2", "t3", "t4"]
    with pytest.raises(InvalidTask, match="reason must be a name printed by `chronosd task errors`"):
        inspector.run_all("q", reason="SMTPError")


def test_those_of_one_reason_are_deleted_and_no_others(bench: Bench, inspector: Inspector) -> None:
    errors = [f"SMTPError: user {number} refused" if number % 3 else "KeyError: 'x'" for number in range(450)]
    die(bench, {f"t{number}": error for number, error in enumerate(errors)})
    bench.add("waiting")
    reasons = Reasons("q")
    while inspector.read_reasons(reasons):
        pass
    name = reasons.all[0].name
    assert inspector.purge("q", reason=name).moved == 0
    assert inspector.purge("q", ["archived"], reason=name).moved == 300
    found = bench.look()
    found.check()
    assert len(found.sets[State.ARCHIVED]) == 150
    assert found.waiting == ["waiting"]


@pytest.fixture
def call(bench: Bench, bench_url: str, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    def say(*words: str) -> str:
        code = main([*words])
        said = capsys.readouterr()
        assert code == 0, said.err
        return said.out

    bench.run(register_queues(bench.namespace, ["q"]))
    return say


def test_the_commands_below_a_reason_work_as_they_are_printed(
    bench: Bench, bench_url: str, call: Callable[..., str]
) -> None:
    die(bench, {"a 1": "SMTPError: user 1 refused", "$b": "SMTPError: user 2 refused"})
    die(bench, {"c": "KeyError: 'x'"})
    server = ("--redis", bench_url, "--namespace", bench.namespace.prefix)
    said = call("task", "errors", *server).splitlines()
    assert said[0].startswith("queue q, kind mail:send: 2 tasks, 2 in the last 24h, newest ")
    assert said[1] == "  SMTPError: user … refused"
    commands = [line.partition("chronosd ")[2] for line in said[2:6]]
    assert "SMTPError: user 2 refused" in call(*shlex.split(commands[0]))
    assert "now pending" in call(*shlex.split(commands[1]))
    assert "queue q: 1 task now pending" in call(*shlex.split(commands[2]))
    bench.fetch()
    die(bench, {"d": "SMTPError: user 3 refused"})
    assert "queue q: deleted 1 task (1 archived)" in call(*shlex.split(commands[3]), "--yes")
    assert bench.look().places("c") == [State.ARCHIVED]


def test_errors_as_json(bench: Bench, bench_url: str, call: Callable[..., str]) -> None:
    import json

    die(bench, {"a": "KeyError: 'x'"})
    server = ("--redis", bench_url, "--namespace", bench.namespace.prefix)
    found = json.loads(call("task", "errors", "q", "--since", "1h", "--json", *server))
    assert (found["read"], found["archived"]) == (1, 1)
    (one,) = found["reasons"]
    assert one.pop("newest_at") == bench.redis.zscore(bench.queue.archived, "a")
    assert len(one.pop("reason")) == 12
    assert one == {
        "queue": "q",
        "kind": "mail:send",
        "error": "KeyError: 'x'",
        "count": 1,
        "decisions": 0,
        "last_24h": 1,
        "sample": "a",
    }


def test_the_reason_of_a_failure_never_selects_cancelled_tasks() -> None:
    failed, cancelled = letter("a", " cancelled"), replace(letter("b", "cancelled"), error="cancelled")
    reasons = Reasons("q")
    reasons.add(failed)
    (reason,) = reasons.all
    assert (has_reason(failed, reason.name), has_reason(cancelled, reason.name)) == (True, False)


def test_errors_says_when_its_counts_leave_tasks_out(bench: Bench, bench_url: str, capsys, monkeypatch):
    monkeypatch.setattr("chronosd.inspector.reasons.NEWEST", 3)
    bench.run(register_queues(bench.namespace, ["q"]))
    die(bench, dict.fromkeys("abcde", "OSError"))
    assert main(["task", "errors", "--redis", bench_url, "--namespace", bench.queue.namespace.prefix]) == 0
    printed = capsys.readouterr()
    assert ": at least 3 tasks, " in printed.out
    assert "read 3 of 5 archived tasks; the counts omit 2 older tasks" in printed.err


@pytest.mark.parametrize(("newest", "start"), [(3, "at least 3 dead letters"), (5, "5 dead letters")])
def test_the_console_says_when_its_counts_leave_tasks_out(
    bench: Bench, inspector, monkeypatch, newest, start
):
    monkeypatch.setattr("chronosd.inspector.reasons.NEWEST", newest)
    bench.run(register_queues(bench.namespace, ["q"]))
    die(bench, dict.fromkeys("abcde", "OSError"))
    letters = read_dead_letters(inspector, None)
    (item,), _ = items([], [], letters.groups, [], letters.until)
    assert item.problem.lower().startswith(start)
