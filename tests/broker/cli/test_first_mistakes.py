"""Commands name the remedy for a new user's mistakes, and do not warn of valid calls."""

import json
from typing import Annotated

import pytest
from pydantic import BaseModel, Field

from chronosd import InvalidPayload, Kind, Task, handler
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.cli.main import main
from chronosd.client.catalog import describe
from chronosd.handlers.handler import make_handler
from chronosd.handlers.kind import declarations
from chronosd.handlers.outcome import UnknownArguments
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.waiting import LONG_S, wait_until

LETTER = dict.fromkeys(("id", "kind", "queue", "error", "retried", "crashes", "died_at"), "a")
PAYLOADS = [None, [], {}, {"name": "a"}, {"Name": "a"}, {"name": "a", "more": "a"}, LETTER]


class Person(BaseModel):
    name: str = Field(alias="Name")


def plain(name: str): ...
def with_default(name: str = "a"): ...
def with_rest(name: str, **rest): ...
def with_alias(name: Annotated[str, Field(alias="Name")]): ...
def with_model(person: Person): ...
def on_dead_letter(kind: str): ...
def with_task(task: Task[Person]): ...


def renew_leases(redis, ns, ahead_s):
    """Dates the leases of all published kinds, which no worker renews here."""
    renewed_at = redis.time()[0] + ahead_s
    for entry in redis.hkeys(ns.kinds):
        if not entry.endswith(b":lease"):
            redis.hset(ns.kinds, entry + b":lease", f"{renewed_at:.6f} 1")


@pytest.fixture
def publish(runner, redis, ns):
    """Publishes a function as the kind k, as another process does. Returns that worker's validator."""

    def call(function, queue="default", *, is_running=True):
        (Kind("k").handler if function is with_task else handler("k"))(function)
        validate = make_handler("k", function).validate
        runner.run(Publication(ns, [queue], {"k": describe(declarations.pop())}).store())
        renew_leases(redis, ns, LONG_S if is_running else -LONG_S)
        return validate

    return call


@pytest.fixture
def stderr_of(redis_url, namespace, capsys):
    def call(*words, code=0):
        assert main([*words, "--redis", redis_url, "--namespace", namespace]) == code
        return capsys.readouterr().err

    return call


@pytest.fixture
def warning_of(stderr_of):
    """Repeats the command until it warns: the check is skipped whenever Redis answers slowly."""
    return lambda *words: wait_until(lambda: stderr_of("enqueue", *words))


@pytest.mark.filterwarnings("ignore:The '.*alias' attribute")
@pytest.mark.parametrize(
    "function", [plain, with_default, with_rest, with_alias, with_model, on_dead_letter, with_task]
)
def test_arguments_that_a_worker_accepts_get_no_warning(publish, stderr_of, function):
    validate, accepted = publish(function), []
    for payload in map(json.dumps, [*PAYLOADS, {"person": {"Name": "a"}}]):
        try:
            validate(payload.encode())
        except InvalidPayload, UnknownArguments:
            continue
        accepted.append(payload)
    assert {stderr_of("enqueue", "k", payload) for payload in accepted} == {""}


@pytest.mark.parametrize(
    ("function", "args", "problem"),
    [
        (plain, '{"nmae": "a"}', "has no parameter 'nmae' (did you mean 'name'?)"),
        (plain, '{"who": "a"}', "has no parameter 'who' (it has name)"),
        (plain, "{}", "requires the argument 'name'"),
        (plain, "null", "requires the argument 'name'"),
        (plain, '["a"]', 'takes a JSON object such as {"PARAMETER": 1}'),
        (with_default, '["a"]', 'takes a JSON object such as {"PARAMETER": 1}'),
        (with_rest, '"a"', 'takes a JSON object such as {"PARAMETER": 1}'),
    ],
)
@pytest.mark.parametrize("option", ["--declarations", "--no-declarations"])
def test_wrong_arguments_are_not_enqueued(publish, stderr_of, redis, ns, function, args, problem, option):
    publish(function)
    error = stderr_of("enqueue", "k", args, option, code=2)
    assert error.startswith(f"chronosd: the running handler of kind 'k' {problem}; correct the arguments")
    assert not redis.xlen(ns.queue("default").stream)


@pytest.mark.parametrize("args", ["[2, 3]", '{"x": 2}', '{"args": 2}'])
def test_a_celery_task_needs_the_form_of_a_call(runner, redis, ns, stderr_of, args):
    runner.run(Publication(ns, ["default"], {"k": PublishedKind(is_adapted=True)}).store())
    renew_leases(redis, ns, LONG_S)
    assert '{"args": [' in stderr_of("enqueue", "k", args, code=2)
    assert stderr_of("enqueue", "k", '{"args": [2, 3]}') == ""
    assert redis.xlen(ns.queue("default").stream) == 1


def test_one_wrong_line_keeps_all_json_lines_from_being_enqueued(publish, stderr_of, redis, ns):
    publish(plain)
    assert "chronosd: line 2: " in stderr_of("enqueue", "k", '{"name": "a"}\n{}\n{}', code=2)
    assert not redis.xlen(ns.queue("default").stream)


def test_the_parameters_of_a_stopped_daemon_may_be_outdated(publish, stderr_of):
    publish(plain, is_running=False)
    assert stderr_of("enqueue", "k") == ""


def test_arguments_that_one_of_two_daemons_accepts_get_no_warning(publish, stderr_of):
    publish(with_default)
    publish(plain, "other")
    assert stderr_of("enqueue", "k") == ""


def test_a_kind_that_was_added_to_the_file_is_answered_with_the_reload(publish, warning_of, tmp_path):
    publish(plain)
    (file := tmp_path / "chronos.yaml").write_text("queues: [default]\nhandlers: {new: 'tasks:new'}")
    assert "reload or restart the daemon" in warning_of("new", "-c", str(file))


def test_failed_is_answered_with_the_states_unless_it_is_a_queue(stderr_of):
    for command in "ls", "errors", "run-all":
        assert "in the state 'archived', or 'retry'" in stderr_of("task", command, "failed", code=1)
    stderr_of("enqueue", "k", "--queue", "failed")
    assert stderr_of("task", "ls", "failed") == ""
