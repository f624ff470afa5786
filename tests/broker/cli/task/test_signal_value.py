"""Which value `chronosd task signal` sends, depending on its argument and its stdin."""

import json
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
from tests.support.queues.sleepers import Gatherer
from tests.support.waiting import LONG_S

IDS = ("job-1", "5b1c3c9e-0000-4000-8000-000000000000", "job-3")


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

    def run(script):
        command = f"{sys.executable} -m chronosd task signal --redis '{bench_url}' --namespace {namespace}"
        words = ["sh", "-c", script.replace("send", command)]
        return subprocess.run(
            words, stdin=subprocess.DEVNULL, capture_output=True, text=True, cwd=tmp_path, timeout=LONG_S
        )

    return run


@pytest.mark.parametrize(
    "script",
    [
        "printf '{\\n\"approved\": false\\n}' > value; send job-1 go - < value",
        "(sleep 1; echo '{\"approved\": false}') | send job-1 go -",
        "echo true | send job-1 go '{\"approved\": false}'",
    ],
)
def test_an_argument_or_a_dash_decides_the_value(shell, sent, script):
    done = shell(script)
    assert (done.returncode, done.stderr, sent()[0]) == (0, "", {"approved": False})


def test_a_loop_over_ids_keeps_its_input(shell, sent, tmp_path):
    (tmp_path / "ids").write_text("\n".join(IDS) + "\n")
    done = shell("while read id; do send $id go true; done < ids")
    assert (done.stderr, sent()) == ("", [True] * 3)


@pytest.mark.parametrize(
    ("script", "error"),
    [
        ("false | send job-1 go", "add one, such as true, or - to read it from stdin"),
        ("echo false | send job-1 go", "the signal has no value"),
        ("send job-1 go ''", "not valid JSON"),
        ("echo no | send job-1 go -", "; write false"),
        ("false | send job-1 go -", "it is empty"),
        ("yes | send job-1 go -", "too large"),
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
