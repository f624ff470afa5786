"""A task's output in ``chronosd task show``, with and without ``--follow``, and on the task's page."""

import html
import json
import os
import select
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from chronosd.broker.tasks.steps import Stored, store_steps
from chronosd.cli.main import main
from chronosd.handlers.output.attempt import Output
from tests.support.interfaces.views import page
from tests.support.queues.ends import archive, retain, retry_now
from tests.support.waiting import LONG_S

SPLIT = ("to pg://app:hun", "ter2@db with pass", "word='hunt", "er2' done")
MASKED = "to pg://app:***masked***@db with password=***masked*** done"


class Attempt:
    """An attempt of the task ``a``, which stores its output as a worker does."""

    def __init__(self, bench):
        self.bench, (self.run,) = bench, bench.fetch()
        stored = {name.decode(): value for name, value in bench.redis.hgetall(bench.queue.task("a")).items()}
        self.writes = []
        self.output = Output(stored, lambda changes, _: self.writes.append(changes), {})

    def emit(self, *pieces):
        for piece in pieces:
            self.output.emit(piece, (), False, 0)
        while self.writes:
            self.bench.run(store_steps(self.bench.queue, [Stored(self.run.entry, "a", self.writes.pop()())]))
        return self

    def end(self, end):
        if end is retain:
            self.output.finish()
            self.emit()
        self.bench.run(end(self.bench, self.run, self.bench.message("a", retention=60, last_err="boom")))


@pytest.fixture(autouse=True)
def pending(bench):
    bench.group()
    bench.add("a", retention=60)


@pytest.fixture
def words(bench_url, namespace):
    return ["task", "show", "q", "a", "--redis", bench_url, "--namespace", namespace]


@pytest.fixture
def show(words, capsys):
    def run(*options, code=0):
        assert main([*words, *options]) == code
        out, run.err = capsys.readouterr()
        return out

    return run


@pytest.fixture
def task_page(bench_url, namespace):
    return lambda: page(bench_url, namespace, "/tasks/q/a")


@pytest.fixture
def follower(words):
    """The process of ``task show --follow``."""
    with ExitStack() as stack:
        command = [sys.executable, "-m", "chronosd", *words, "--follow"]
        process = subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # a background job ignores it
        )
        stack.enter_context(process)
        stack.callback(process.kill)
        yield process


def prints(process, expected):
    """Waits for the next text of a running process."""
    found = b""
    while len(found) < len(expected) and select.select([process.stdout], [], [], LONG_S)[0]:
        found += os.read(process.stdout.fileno(), 4096) or pytest.fail(process.stderr.read().decode())
    assert found.decode() == expected


def ending(process):
    out, err = process.communicate(timeout=LONG_S)
    return process.returncode, out.decode(), err.decode()


def test_strings_are_running_text_and_other_pieces_are_lines_of_json(bench, show):
    pieces = ["Hel", "lo\n\two", "rld", {"n": 1}, 2, "end"]
    Attempt(bench).emit(*pieces).end(retain)
    assert '\nOutput\n  Hello\n  \tworld\n  {"n":1}\n  2\n  end\n' in show()
    assert show("--follow") == 'Hello\n\tworld\n{"n":1}\n2\nend\n'
    assert (json.loads(show("--json"))["output"], show.err) == (pieces, "")


def test_a_task_without_output_has_no_such_section(show, task_page):
    assert "Output" not in show() + task_page()
    assert json.loads(show("--json"))["output"] == []


def test_the_stored_form_is_not_shown_as_fields_or_steps(bench, show, task_page, inspector):
    Attempt(bench).emit("text").end(archive)
    bench.redis.hset(bench.queue.task("a"), "out:spare", b'\x1e"withdrawn"')
    for text in (show(), show("--json"), task_page()):
        assert not [name for name in ("out:0", "out:spare", "!output", "withdrawn") if name in text]
    assert not inspector.show_task("q", "a").has_steps


def test_control_characters_and_markup_stay_text(bench, show, task_page):
    Attempt(bench).emit("\x1b", "[2J\r\x9b<b>\u202e", {"a": "\x9b"}).end(retain)
    for text in (show(), show("--follow"), show("--follow", "--reveal"), html.unescape(task_page())):
        assert "\\x1b[2J\\r\\x9b<b>\\u202e" in text
        assert not set(text) & set("\x1b\r\x9b\u202e")
    assert "&lt;b&gt;" in task_page()


def test_a_split_secret_is_masked_unless_it_is_revealed(bench, show, task_page, inspector):
    Attempt(bench).emit(*SPLIT, {"token": "hunter2"}).end(retain)
    for text in (show(), show("--follow"), task_page(), show("--json")):
        assert (MASKED in text, "hun" in text) == (True, False)
    assert "--reveal" in show.err
    for text in (show("--reveal"), show("--follow", "--reveal")):
        assert "".join(SPLIT) in text
    assert json.loads(show("--json", "--reveal"))["output"] == [*inspector.show_task("q", "a").output]
    assert inspector.show_task("q", "a").output[:4] == SPLIT


def test_the_first_half_of_a_secret_is_masked_while_the_task_runs_and_after_it_fails(bench, show, task_page):
    attempt = Attempt(bench).emit(SPLIT[0])
    texts = [show(), show("--json"), task_page()]
    attempt.end(archive)
    for text in (*texts, show(), show("--follow", code=1)):
        assert "to pg://app:***masked***" in text


def test_only_the_end_of_a_long_output_is_decoded_and_shown(bench, show, task_page, inspector):
    lines = [f"{number:099}\n" for number in range(32_000)]
    Attempt(bench).emit(*lines).end(retain)
    assert len(inspector.show_task("q", "a", brief=True).output) < 1000
    for text in (show(), task_page()):
        assert (lines[-1] in text, len(text) < 20_000) == (True, True)
        assert "[about 3 MiB omitted; `chronosd task show q a --follow" in text
    assert show("--follow") == "".join(lines)
    assert json.loads(show("--json"))["output"] == lines


def test_the_end_of_a_long_output_does_not_begin_within_a_secret(bench, show):
    Attempt(bench).emit("x " * 50_000, '"token": "', *["hunter2 "] * 2000, '" end').end(retain)
    assert '"token": "***masked***" end' in show()


def test_follow_waits_for_a_pending_task_and_holds_back_only_a_possible_secret(bench, follower):
    attempt = Attempt(bench).emit(SPLIT[0])
    prints(follower, "to pg://app:")
    attempt.emit(SPLIT[1])
    prints(follower, "***masked***@db with pass")
    attempt.emit(*SPLIT[2:], " http://db:80").end(retain)
    assert ending(follower) == (0, "word=***masked*** done http://db:80\n", "")


def test_follow_announces_a_restart_and_fails_with_the_task(bench, follower):
    attempt = Attempt(bench).emit("first pg://app:hun")
    prints(follower, "first pg://app:")
    attempt.end(retry_now)
    attempt = Attempt(bench).emit("second")
    prints(follower, "\nsecond")
    attempt.end(archive)
    code, out, err = ending(follower)
    restart, failure = err.splitlines()
    assert (code, out, "starts again" in restart, "boom" in failure) == (1, "\n", True, True)


def test_follow_fails_if_the_task_is_deleted(bench, follower, inspector):
    Attempt(bench).emit("one\n")
    prints(follower, "one\n")
    inspector.delete_task("a", "q", force=True)
    code, _, err = ending(follower)
    assert (code, "deleted" in err) == (1, True)


def test_ctrl_c_ends_follow_quietly(bench, follower):
    Attempt(bench).emit("one")
    prints(follower, "one")
    follower.send_signal(signal.SIGINT)
    assert ending(follower) == (130, "\n", "")


def test_a_closed_pipe_ends_follow_quietly(bench, follower):
    attempt = Attempt(bench).emit("one")
    prints(follower, "one")
    follower.stdout.close()
    attempt.emit("two")
    assert (follower.wait(LONG_S), follower.stderr.read()) == (0, b"")


def test_follow_rejects_json(show):
    show("--follow", "--json", code=2)
    assert "leave out --json" in show.err


def test_a_brief_read_has_only_the_end_of_one_long_string(bench, show, inspector):
    Attempt(bench).emit("a" * (3 << 20) + "z", "!").end(retain)
    task = inspector.show_task("q", "a", brief=True)
    text = "".join(task.output)
    assert (len(text) < 70_000, text[-3:], len(text) + task.output_omitted) == (True, "az!", (3 << 20) + 2)
    assert "[about 3 MiB omitted" in show()
