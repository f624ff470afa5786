"""``task ls --history``, ``task show`` of a task that has ended, and ``task erase-history``."""

import json

import pytest

from chronosd.cli.main import main
from tests.support.queues.ended import add, record


@pytest.fixture
def call(bench, bench_url, capsys):
    def say(line):
        code = main(["task", *line.split(), "--redis", bench_url, "--namespace", bench.namespace.prefix])
        return code, *capsys.readouterr()

    return say


@pytest.fixture
def records(bench, other):
    add(bench, [record("a", ended_at=1e9, args='{"to":"acme"}', ending="sent\x1b[2J", attempt=3)])
    add(other, [record("b", outcome="archived", ending="Timeout", took_s=None)])


@pytest.mark.usefixtures("records")
def test_ls_lists_records_as_a_table_or_as_json(call):
    code, out, err = call("ls q --history")
    assert (code, err) == (0, "")
    assert [line.split() for line in out.splitlines()] == [
        ["ENDED", "ID", "KIND", "OUTCOME", "TOOK", "ATTEMPTS", "ARGUMENTS", "RESULT"],
        ["2001-09-09T01:46:40Z", "a", "send", "succeeded", "250ms", "3", '{"to":"acme"}', r"sent\x1b[2J"],
    ]
    assert json.loads(call("ls --history --search ACME --json")[1]) == [
        {"queue": "q", "id": "a", "kind": "send", "outcome": "succeeded", "ended_at": 1e9, "took_s": 0.25}
        | {"attempt": 3, "worker": "web1-1", "key": "", "args": '{"to":"acme"}'}
        | {"result": "sent\x1b[2J", "error": ""}
    ]
    for options, expected in {"--since 1h": "b", "--until 1h": "a", "--outcome archived": "b"}.items():
        assert [task["id"] for task in json.loads(call(f"ls --history {options} --json")[1])] == [expected]


@pytest.mark.parametrize(
    ("until", "count"),
    [
        ("2001-09-09T01:46Z", 3),
        ("2001-09-09T03:46+02:00", 3),
        ("2001-09-09T01:46:40Z", 2),
        ("2001-09-09T03:46:40.1+02:00", 1),
        ("1000000019", 2),
    ],
)
def test_until_includes_the_minute_or_second_that_it_names(call, bench, until, count):
    add(bench, [record(str(after_s), ended_at=1e9 + after_s) for after_s in (0, 0.999, 19.999, 20)])
    assert len(json.loads(call(f"ls --history --until {until} --json")[1])) == count


def test_an_empty_answer_is_explained_on_stderr(call, bench, other):
    code, out, err = call("ls --history --json")
    assert (code, out) == (0, "[]\n")
    assert "only if its daemon has the key `history" in err
    assert "only if its daemon has the key `history" in call("show a")[2]
    add(bench, [record("b")])
    assert "Searched 1 record, back to 20" in call("ls --history --search acme")[2]
    assert "Searched 1 record, back to 20" in call("show a")[2]
    add(other, [])
    assert "The history has no records for other." in call("ls other --history")[2]


@pytest.mark.usefixtures("records")
@pytest.mark.parametrize("line", ["show a", "show q a --json"])
def test_show_prints_the_record_on_stderr_and_still_fails(call, line):
    code, out, err = call(line)
    assert (code, out) == (1, "")
    facts = {" ".join(row.split()) for row in err.splitlines()}
    assert {"outcome succeeded", r"result sent\x1b[2J", "run time 250ms", "ran on web1-1"} <= facts


@pytest.mark.parametrize("line", ["run a", "cancel q a", "rm a --yes"])
def test_actions_on_a_missing_task_point_to_the_history(call, line):
    code, out, err = call(line)
    assert (code, out) == (1, "")
    assert "with the key `history`, `chronosd task show" in err


def test_show_says_so_if_the_history_cannot_be_read(call, bench):
    bench.redis.set(bench.queue.ended, "text")
    code, _, err = call("show q a")
    assert code == 1
    assert "The history could not be read: WRONGTYPE" in err


@pytest.mark.parametrize(
    ("line", "code", "said"),
    [
        ("ls --search acme", 2, "--search requires --history"),
        ("ls q archived --history", 2, "use --outcome"),
        ("ls --history --outcome done", 2, "--outcome must be one of succeeded"),
        ("ls --history --until soon", 2, "--until must be a time"),
        ("ls typo --history", 1, "no queue 'typo'"),
        ("erase-history typo --yes", 1, "no queue 'typo'"),
        ("erase-history --all-queues", 2, "add --yes"),
        ("erase-history --yes", 2, "pass either QUEUE or --all-queues"),
    ],
)
def test_mistakes_are_errors(call, line, code, said):
    returned, out, err = call(line)
    assert (returned, out) == (code, "")
    assert said in err


@pytest.mark.usefixtures("records")
def test_erasing_deletes_records_and_no_task(call, bench, other, inspector):
    bench.add("a")
    assert call("erase-history other --yes --json")[:2] == (0, '{"erased":["other"]}\n')
    assert [task.id for task in inspector.ended_tasks().tasks] == ["a"]
    assert call("erase-history --all-queues --yes")[:2] == (0, "erased the history of 1 queue\n")
    assert not bench.redis.exists(bench.queue.ended, other.queue.ended)
    assert inspector.show_task("q", "a").id == "a"
    assert [action.action for action in inspector.actions()] == ["task erase-history"] * 2
