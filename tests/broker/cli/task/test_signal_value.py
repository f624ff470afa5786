"""Which value `chronosd task signal` sends, depending on its argument and its stdin."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time

import pytest
from click.testing import CliRunner

from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import Wait
from chronosd.cli.main import main
from chronosd.cli.task.actions import signal
from chronosd.errors import InvalidTask
from tests.support.interfaces.terminal import Terminal
from tests.support.queues.sleepers import Gatherer
from tests.support.waiting import LONG_S

IDS = ("job-1", "5b1c3c9e-0000-4000-8000-000000000000", "job-3")
TRUE_IS_SENT = "no value was given, so true is sent"


@pytest.fixture
def sent(client, bench, ns):
    """Enqueues the tasks `IDS`. Returns a function for the values of their signal ``go``, None if unsent."""
    for task_id in IDS:
        client.enqueue("kind", task_id=task_id)

    def values():
        stored = (bench.redis.hget(ns.queue("default").task(task_id), Field.SIGNAL + "go") for task_id in IDS)
        return [raw and json.loads(raw) for raw in stored]

    return values


@pytest.fixture
def shell(bench_url, namespace, tmp_path):
    """Runs a script in which ``send`` is the command."""

    def run(script, stdin=subprocess.DEVNULL):
        command = f"{sys.executable} -m chronosd task signal --redis '{bench_url}' --namespace {namespace}"
        words = ["sh", "-c", script.replace("send", command)]
        return subprocess.run(
            words, stdin=stdin, capture_output=True, text=True, cwd=tmp_path, timeout=LONG_S
        )

    return run


@pytest.mark.parametrize(
    "script",
    [
        "printf '{\\n\"approved\": false\\n}' > value; send job-1 go - < value",
        "(sleep 3; echo '{\"approved\": false}') | send job-1 go -",
        "echo true | send job-1 go '{\"approved\": false}'",
    ],
)
def test_an_argument_or_a_dash_decides_the_value(shell, sent, script):
    done = shell(script)
    assert (done.returncode, done.stderr, sent()[0]) == (0, "", {"approved": False})


def test_a_piped_value_is_sent_with_a_note(shell, sent):
    done = shell("echo '{\"approved\": false}' | send job-1 go")
    assert (done.returncode, sent()[0]) == (0, {"approved": False})
    assert "the input on stdin is sent; pass -" in done.stderr


def test_without_input_the_value_is_true_with_a_note(shell, sent):
    done = shell(f"send {IDS[0]} go < /dev/null; send {IDS[1]} go <&-; true | send {IDS[2]} go")
    assert (done.stderr.count(TRUE_IS_SENT), sent()) == (3, [True] * 3)


def test_a_terminal_is_not_read(sent, bench_url, namespace, tmp_path):
    words = ("task", "signal", "job-1", "go", "--redis", bench_url, "--namespace", namespace)
    with Terminal(*words, env=os.environ, cwd=tmp_path) as terminal:
        terminal.type("false\n")
        assert (terminal.wait(), sent()[0]) == (0, True)
    assert TRUE_IS_SENT not in terminal.text


@pytest.mark.parametrize(("written", "value"), [(b"", True), (b"false", False)])
def test_a_pipe_that_stays_open_does_not_block(shell, sent, written, value):
    reading, writing = os.pipe()
    with open(reading, "rb") as stdin, open(writing, "wb", buffering=0) as pipe:
        pipe.write(written)
        done = shell("exec send job-1 go", stdin)
    assert sent()[0] is value
    assert (TRUE_IS_SENT in done.stderr) == value


@pytest.mark.parametrize("loop", ["cat ids | {}", "{} < ids"])
def test_a_loop_over_ids_keeps_its_input(shell, sent, tmp_path, loop):
    (tmp_path / "ids").write_text("\n".join(IDS) + "\n")
    done = shell(loop.format("while read id; do send $id go; done"))
    assert (done.stderr.count(TRUE_IS_SENT), sent()) == (3, [True] * 3)


def test_a_file_that_the_caller_has_begun_to_read_is_not_the_value(shell, client, bench, ns):
    ids = [client.enqueue("kind", task_id=number).id for number in ("1001", "1002")]
    shell("printf '1001\\n1002\\n' > ids; while read id; do send $id go; done < ids")
    stored = [bench.redis.hget(ns.queue("default").task(task_id), Field.SIGNAL + "go") for task_id in ids]
    assert [raw and json.loads(raw) for raw in stored] == [True, True]


def test_a_shared_file_that_nobody_has_read_may_be_the_value(shell, sent):
    done = shell("echo false > value; (send job-1 go; echo $?) < value")
    assert (done.stdout, sent()[0]) == ("2\n", None)


@pytest.mark.parametrize("line", ["42", '{"id": 7}', "rejected"])
def test_input_that_the_caller_shares_is_neither_sent_nor_ignored(shell, sent, line):
    done = shell(f"echo '{line}' | (send job-1 go; echo $?; cat)")
    assert (done.stdout, sent()[0]) == (f"2\n{line}\n", None)
    assert "pass - to send that input" in done.stderr


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("echo no | send job-1 go", "; write false"),
        ("true | send job-1 go -", "it is empty"),
        ("yes | send job-1 go", "too large"),
    ],
)
def test_invalid_input_sends_nothing(shell, sent, script, error):
    done = shell(script)
    assert (done.returncode, sent()[0]) == (2, None)
    assert error in done.stderr


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("False", "write false"),
        ("NO", "write false"),
        ("yes", "write true"),
        ("{'approved': False}", "true and false in lower case"),
        ("later", "a string as '\"text\"'"),
    ],
)
def test_the_advice_for_an_answer_is_a_boolean(bench_url, value, advice):
    error = CliRunner().invoke(signal, ["job-1", "go", value, "--redis", bench_url]).exception
    assert isinstance(error, InvalidTask)
    assert str(error).endswith(advice)


@pytest.mark.parametrize(
    ("name", "note"), [("reject", ""), ("aprove", "the task is waiting for another signal: approve, reject")]
)
def test_a_note_names_the_awaited_signals_if_none_has_the_name(
    flow, bench_url, namespace, name, note, capsys
):
    parent = Gatherer(flow)
    parent.sleep_in(parent.children(1) | {"approve": Wait(until=time.time() + 3600), "reject": Wait()})
    code = main(["task", "signal", parent.id, name, "true", "--redis", bench_url, "--namespace", namespace])
    assert (code, capsys.readouterr().err.strip().removeprefix("chronosd: ")) == (0, note)
