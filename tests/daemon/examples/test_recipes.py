"""The manual's recipes for limiting a queue, encrypting arguments and waiting for existing tasks."""

import base64
import itertools
import os
import runpy

import pytest

from chronosd import Kind, TaskFailed, hooks
from chronosd.task import State
from chronosd.testing import assert_idempotent
from tests.support.apps.application import own_application  # noqa: F401 - a fixture
from tests.support.apps.django_project import manage
from tests.support.manual.documents import execute, recipe
from tests.support.waiting import LONG_S, wait_until

IBAN = "DE02120300000000202051"
OLD, NEW = (base64.urlsafe_b64encode(os.urandom(32)).decode() for _ in range(2))
PRODUCER = f"""
from chronosd import Client
from handlers import Account, verify

with Client.from_config("chronos.yaml", timeout={LONG_S}) as client:
    print(client.enqueue(verify.bind(Account(iban="{IBAN}")), retention="1h").id)
"""


@pytest.mark.usefixtures("in_project")
def test_a_full_queue_rejects_tasks_but_one_call_can_overfill_it(client):
    source = recipe("enqueueing", "python", "is full").replace("10_000", "2")
    names = {}
    execute(source.replace('"chronos.yaml"', f'"chronos.yaml", timeout={LONG_S}'), names)
    try:
        client.enqueue("job", delay="1h")
        client.enqueue("job")
        client.enqueue("job")
        with pytest.raises(RuntimeError, match="queue default is full"):
            client.enqueue("job")
        client.enqueue_many([(Kind("job", dict, queue="bulk"), {})] * 3)
        assert [stats.pending for stats in names["inspector"].stats_of(["bulk", "default"])] == [3, 2]
    finally:
        hooks.remove(names["reject_if_full"])
        names["inspector"].close()


@pytest.fixture
def project(daemon):
    """Makes a project with the recipe for encryption, and these keys."""
    source = recipe("security", "python", "Fernet")
    return lambda *keys: daemon(
        handlers=source, config={"handlers": ["handlers"]}, env={"TASK_KEYS": ",".join(keys)}
    )


def enqueue_account(project) -> str:
    done = manage(project, "-c", PRODUCER)
    assert done.stderr == ""
    return done.stdout.strip()


@pytest.mark.slow(in_gate=True)
def test_only_the_handler_sees_an_encrypted_argument(project, client, inspector):
    one = project(OLD)
    first = enqueue_account(one)
    stored = inspector.show_task("default", first).args
    assert stored["account"]["iban"].keys() == {"fernet"}
    assert IBAN not in str(stored)
    one.start()
    assert client.result(first, timeout=LONG_S) is True
    assert IBAN not in one.log_text()


@pytest.mark.slow
def test_a_missing_key_archives_a_task_and_the_steps_for_changing_keys_do_not(project, client, inspector):
    before, first_step, second_step = project(OLD), project(OLD, NEW), project(NEW, OLD)
    before.start()
    assert client.result(enqueue_account(first_step), timeout=LONG_S) is True
    too_early = enqueue_account(second_step)
    wait_until(lambda: inspector.show_task("default", too_early).state is State.ARCHIVED)
    assert before.stop() == 0
    first_step.start()
    inspector.run_task(too_early, "default")
    assert client.result(too_early, timeout=LONG_S) is True
    assert first_step.stop() == 0
    second_step.start()
    assert client.result(enqueue_account(before), timeout=LONG_S) is True


DURABLE = """
import pathlib
from chronosd import Chain, current_task

def note(name, account):
    with pathlib.Path(__file__).with_name("calls").open("a") as calls:
        print(name, account.iban, file=calls)
    if name == "refused":
        raise ValueError("refused")
    return account

@handler("child")
def child(account: Account, fee: int = 1) -> Account:
    return note("child", account)

@handler("parent")
def parent(account: Account) -> str:
    task = current_task()
    task.step("first", note, "first", account)
    try:
        task.step("refused", note, "refused", account)
    except ValueError:
        pass
    first = task.run("child", child.bind(account))
    return first.iban + task.run("chain", Chain().then(child.bind(account))).iban
"""


@pytest.mark.slow
def test_steps_and_children_with_an_encrypted_argument_run_once_however_often_they_are_replayed(
    project, client
):
    one = project(OLD)
    one.write_handlers(recipe("security", "python", "Fernet") + DURABLE)
    one.start()
    task = client.enqueue("parent", {"account": {"iban": IBAN}}, retention="1h", max_retry=0)
    assert client.result(task, timeout=LONG_S) == IBAN * 2
    calls = (one.directory / "calls").read_text().splitlines()
    assert calls == [f"{name} {IBAN}" for name in ("first", "refused", "child", "child")]


@pytest.mark.usefixtures("own_application")
def test_assert_idempotent_compares_calls_without_their_encrypted_fields(monkeypatch, tmp_path):
    monkeypatch.setenv("TASK_KEYS", OLD)
    (file := tmp_path / "encrypted.py").write_text(recipe("security", "python", "Fernet"))
    names = runpy.run_path(file)
    account, cents = names["Account"](iban=IBAN), itertools.count()

    def pay(task):
        task.step("pay", id, account)
        task.step("verify", lambda: task.client.enqueue(names["verify"].bind(account)).kind)

    assert_idempotent(pay)
    with pytest.raises(AssertionError, match=r"""called with \(\[{"iban":{}},1\]\) instead"""):
        assert_idempotent(lambda task: task.step("pay", len, [account, next(cents)]))


NOT_TWICE = """
import pathlib, time
from chronosd import Interrupted, SkipRetry, handler

@handler("send", max_retry=0)
def send():
    try:
        pathlib.Path(__file__).with_name("started").touch()
        time.sleep(3600)
    except Interrupted:
        raise SkipRetry("interrupted") from None
"""


@pytest.mark.slow
def test_a_handler_in_the_main_thread_can_refuse_to_run_again_after_a_stop(daemon, client):
    keys = {"handlers": ["handlers"], "pools": {"solo": {"queues": ["default"], "concurrency": 1}}}
    one = daemon(handlers=NOT_TWICE, config=keys, shutdown_timeout="1s").start()
    task = client.enqueue("send", {})
    wait_until((one.directory / "started").exists)
    assert one.stop() == 0
    assert client.status(task).state is State.ARCHIVED


def test_a_task_waits_for_existing_tasks_and_fails_if_one_has_failed_or_is_gone(daemon, client, inspector):
    source = recipe("workflows", "python", "report:merge").replace('"2s"', '"50ms"')
    source += '\n@handler("invert", max_retry=0, retention="1h")\ndef invert(n: int) -> float: return 1 / n\n'
    daemon(handlers=source, config={"handlers": ["handlers"]}).start()
    early, late, failed = (
        client.enqueue("invert", {"n": n}, delay=delay).id for n, delay in ((2, 0), (4, "1h"), (0, 0))
    )
    merged = client.enqueue("report:merge", {"ids": [early, late]})
    wait_until(lambda: client.status(merged).state is State.RETRY)
    inspector.run_task(late)
    assert client.result(merged, timeout=LONG_S) == [0.5, 0.25]
    for task_id in (failed, "mistyped"):
        with pytest.raises(TaskFailed, match=f"task {task_id} has failed, or is gone"):
            client.result(client.enqueue("report:merge", {"ids": [early, task_id]}), timeout=LONG_S)
