"""What `chronosd task show` prints of a task that has failed."""

import json

import pytest

from chronosd.broker.admin.facts import TaskDetails
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks.attempts import success_note
from chronosd.broker.tasks.task_log import LogLine, encode_log
from chronosd.cli.task.command import print_task
from chronosd.handlers.outcome import stack_of
from chronosd.task import State

ATTEMPTS = b"""[
    {"attempt":1,"at":1.5,"took_s":0.25,"worker":"w1","outcome":"failed","error":"OSError: no"},
    {"attempt":2,"at":90,"took_s":61,"worker":"w2","outcome":"interrupted","error":"was running"}
]"""


def printed(capsys: pytest.CaptureFixture[str], state: State, **fields: bytes) -> str:
    msg = encode(Message("a", "k", "q", b"{}", 2, 25), state)
    stored = {"msg": msg, "state": str(int(state)).encode(), **fields}
    print_task(TaskDetails.of("q", "a", stored, {}, None))
    return capsys.readouterr().out


def test_attempts_are_shown_newest_first_and_then_the_stack(capsys: pytest.CaptureFixture[str]) -> None:
    """Only the last error was shown: neither its place, nor what had happened before."""
    stack = b'Traceback (most recent call last):\n  File "/app/h.py", line 7, in f\n    g(\x1b)\nOSError: no'
    text = printed(capsys, State.RETRY, attempts=ATTEMPTS, stack=stack)
    assert (
        text.partition("\n\n")[2]
        == """\
Unsuccessful attempts, newest first
   2  1970-01-01T00:01:30Z  interrupted after 1m 1s on w2
      was running
   1  1970-01-01T00:00:01Z  failed after 250ms on w1
      OSError: no

Newest stack
  Traceback (most recent call last):
    File "/app/h.py", line 7, in f
      g(\\x1b)
  OSError: no
"""
    )


def test_a_task_that_has_ended_has_no_last_retry(capsys: pytest.CaptureFixture[str]) -> None:
    """A completed task was said to be archived "after the last retry"."""
    assert "after the last retry" in printed(capsys, State.RETRY)
    assert "after the last retry" not in printed(capsys, State.COMPLETED)
    assert "after the last retry" not in printed(capsys, State.ARCHIVED)


@pytest.mark.parametrize(
    "attempts",
    [
        b"{",
        b"7",
        b"[7,{}]",
        b'[{"attempt":"x","at":"x","took_s":"x","worker":7,"outcome":null,"error":[]}]',
        b'[{"attempt":-1,"at":1e300,"took_s":1e300,"error":"\\u001b[2J"}]',
        b'[{"attempt":1,"at":-1e300,"took_s":-1e300}]',
    ],
)
def test_whatever_stands_there_can_be_shown(capsys: pytest.CaptureFixture[str], attempts: bytes) -> None:
    assert "\x1b" not in printed(
        capsys, State.RETRY, attempts=attempts, blocked=b'{"stack":7}', stack=b"\xff"
    )


def test_the_log_and_an_earlier_stack_are_shown_as_text(capsys: pytest.CaptureFixture[str]) -> None:
    lines = [LogLine(61.5, "info", "shop", "one\x1b[2J"), LogLine(62, "error", "", "two\nKeyError")]
    text = printed(capsys, State.RETRY, log=encode_log(2, lines, 5), earlier_stack=b"first", stack=b"last")
    assert (
        text.partition("\n\n")[2]
        == """\
Stack of an earlier, different error
  first

Log of attempt 2
  [3 earlier lines omitted]
  00:01:01.500Z info    shop: one\\x1b[2J
  00:01:02.000Z error   two
      KeyError

Newest stack
  last
"""
    )


@pytest.mark.parametrize("is_terminal", [True, False])
def test_the_calls_in_libraries_are_folded_only_on_a_terminal(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    with pytest.raises(json.JSONDecodeError) as caught:
        json.loads("{")
    monkeypatch.setattr("sys.stdout.isatty", lambda: is_terminal)
    text = printed(capsys, State.ARCHIVED, stack=stack_of(caught.value).encode())
    assert 'json.loads("{")' in text
    assert "JSONDecodeError: Expecting" in text
    assert ("calls omitted: json]" in text, "in raw_decode" in text) == (is_terminal, not is_terminal)


def test_a_completed_task_shows_when_and_where_it_ran(capsys: pytest.CaptureFixture[str]) -> None:
    success = success_note(1, 90, 1.5, "w1")
    text = " ".join(printed(capsys, State.COMPLETED, success=success).split())
    assert "started 1970-01-01T00:01:28Z run time 1.5s ran on w1" in text
    assert "ran on" not in printed(capsys, State.RETRY, success=success), "an older version has rerun it"


@pytest.mark.parametrize(
    "value",
    [
        b"{",
        b"7",
        b'{"lines":[7]}',
        b'{"at":1e300,"took_s":-1e300,"worker":"\\u001b"}',
        b'{"attempt":1,"omitted":-1,"lines":[{"at":"nan","level":"\\u001b","logger":7,"text":null}]}',
    ],
)
def test_a_damaged_log_or_success_can_be_shown(capsys: pytest.CaptureFixture[str], value: bytes) -> None:
    assert "\x1b" not in printed(capsys, State.COMPLETED, log=value, success=value)
