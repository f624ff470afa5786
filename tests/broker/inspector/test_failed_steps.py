"""A rerun replays a collected error of a step, unless the operator asks for a new call."""

import shlex
from contextlib import suppress

import pytest

from chronosd import State
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import CANCELLED_NOTE, FORGOTTEN
from chronosd.cli.main import main
from chronosd.handlers.outcome import Failed
from chronosd.web.console import task_actions
from tests.support.interfaces.operator import button, confirmation, notice_after, operator_at
from tests.support.queues.sleepers import Parent

BOB = "mail <b>ob's"


class Mailer:
    """A task that has collected the error of one step, and has called another step twice."""

    def __init__(self, flow):
        self.flow, self.calls = flow, []
        self.parent = Parent(flow, task_id="mailer")
        flow.redis.hset(self.parent.queue.task("mailer"), Field.STEPS, 1)
        assert isinstance(self.parent.attempt(self._handler), Failed)
        assert self.calls == ["connect", "connect", "mail ada", BOB, "log"]

    def _call(self, name):
        self.calls.append(name)
        if name in (BOB, "connect") and self.calls.count(name) == 1:
            raise ConnectionError(name)

    def _handler(self, task):
        for _ in range(2):
            with suppress(ConnectionError):
                task.step("connect", self._call, "connect")
                break
        failed = []
        for name in ("mail ada", BOB):
            try:
                task.step(name, self._call, name)
            except ConnectionError:
                failed.append(name)
        task.step("log", self._call, "log")
        if failed:
            raise RuntimeError(f"not mailed: {failed}")
        return "mailed"

    def next_attempt(self):
        """Returns whether the pending task succeeds, and the steps that it calls."""
        self.flow.take("mailer")
        before = len(self.calls)
        return self.parent.attempt(self._handler) == "mailed", self.calls[before:]


@pytest.fixture
def mailer(flow):
    mailer = Mailer(flow)
    flow.bury(mailer.parent.run)
    return mailer


@pytest.fixture
def chronosd(bench_url, namespace, capsys):
    def run(*words):
        assert main([*words, "--redis", bench_url, "--namespace", namespace]) == 0
        return capsys.readouterr().out

    return run


def test_a_plain_rerun_replays_the_error(mailer, inspector):
    assert inspector.find_task("mailer").failed_steps == (BOB,)
    assert inspector.run_task("mailer")
    assert mailer.next_attempt() == (False, [])


def test_the_inspector_calls_only_the_steps_without_a_result(mailer, inspector):
    assert inspector.run_task("mailer", failed_steps=True)
    assert list(inspector.find_task("mailer").step_errors) == ["connect"]
    assert mailer.next_attempt() == (True, [BOB])


def test_the_request_also_holds_for_a_task_that_is_already_pending(mailer, inspector):
    inspector.run_task("mailer")
    assert not inspector.run_task("mailer", failed_steps=True)
    assert mailer.next_attempt() == (True, [BOB])


def test_a_cancelled_task_with_a_clean_up_keeps_its_errors(mailer, flow, inspector):
    flow.redis.hset(mailer.parent.queue.task("mailer"), CANCELLED_NOTE, FORGOTTEN)
    assert inspector.find_task("mailer").failed_steps == ()
    inspector.run_task("mailer", failed_steps=True)
    assert list(inspector.find_task("mailer").step_errors) == ["connect", BOB]


@pytest.mark.parametrize("has_finished", [True, False])
def test_a_nested_step_is_named_only_if_a_rerun_can_reach_it(flow, inspector, has_finished):
    def pay(task):
        with suppress(ZeroDivisionError):
            task.step("card", divmod, 1, 0)
        task.step("invoice", int)
        assert has_finished

    def handler(task):
        task.step("pay", pay, task)
        raise ConnectionError

    parent = Parent(flow, task_id="order")
    flow.redis.hset(parent.queue.task("order"), Field.STEPS, 1)
    assert isinstance(parent.attempt(handler), Failed)
    flow.bury(parent.run)
    found = inspector.find_task("order")
    assert "card" in found.step_errors
    assert found.failed_steps == (() if has_finished else ("card", "pay"))


def test_task_show_names_the_step_and_prints_a_command_that_calls_it(mailer, chronosd):
    _, advice = chronosd("task", "show", "mailer").split(
        f"replay the errors of step {BOB}. For a new call:\n"
    )
    words = shlex.split(advice.splitlines()[0])
    assert main(words[words.index("task") :]) == 0
    assert mailer.next_attempt() == (True, [BOB])
    assert "--failed-steps" not in chronosd("task", "show", "mailer")


def test_the_console_names_the_step_and_calls_it_after_a_confirmation(
    mailer, flow, bench_url, namespace, tmp_path, monkeypatch
):
    monkeypatch.setattr(task_actions, "_RUN_WATCH_S", 0)
    operator, escaped = operator_at(bench_url, namespace, tmp_path), "mail &lt;b&gt;ob&#39;s"
    page = operator.get("/tasks/default/mailer")
    assert f"replay the errors of step {escaped}." in page.text
    question = operator.post("/do", button(page, "run-failed-steps"))
    assert escaped in question.text
    assert flow.state("mailer") is State.ARCHIVED
    assert "was queued to run" in notice_after(operator, operator.post("/do", confirmation(question)))
    assert mailer.next_attempt() == (True, [BOB])
