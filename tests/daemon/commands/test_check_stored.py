"""`chronosd check --stored` tells whether new code can run the tasks and schedules in Redis."""

import json

import pytest
from redis import Redis

from chronosd import Chain, Client, Group, Inspector, State
from chronosd.cli.check_unserved import _is_release_of
from tests.support.apps.django_project import run_in_project, write_project
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until

PRELUDE = """
from pydantic import BaseModel, ConfigDict, field_validator
from chronosd import current_task, handler
"""
SECRET = "classified"

CHANGES = {  # the kind: its stored arguments, its new code, and the problem
    "removed": ({}, "", "has no handler"),
    "lost_parameter": ({"a": 1, "b": SECRET}, "def lost_parameter(a: int): ...", "'b'"),
    "narrowed": ({"a": SECRET}, "def narrowed(a: int): ...", "a: int_parsing"),
    "keyed": ({"a": {SECRET: "x"}}, "def keyed(a: dict[str, int]): ...", "a.*: int_parsing"),
    "new_field": ({"order": {"id": 1}}, "def new_field(order: Priced): ...", "order.price: missing"),
    "validated": ({"order": {"id": SECRET}}, "def validated(order: Picky): ...", "order.id: value_error"),
    "new_default": ({"a": 1}, "def new_default(a: int, b: int = 2): ...", None),
    "accepts_rest": ({"a": 1, "b": 2}, "def accepts_rest(a: int, **_): ...", None),
    "new_optional": ({"order": {"id": 1}}, "def new_optional(order: Noted): ...", None),
    "ignores": ({"order": {"id": 1, "old": 2}}, "def ignores(order: Ignoring): ...", None),
    "old.kind": ({"a": 1}, "", None),
}
MODELS = """
class Priced(BaseModel):
    id: int
    price: int

class Noted(BaseModel):
    id: int
    note: str = ""

class Ignoring(BaseModel):
    model_config = ConfigDict(extra="ignore")
    id: int

class Picky(BaseModel):
    id: str

    @field_validator("id")
    def refuse(cls, value):
        raise ValueError(f"bad id {value}")
"""
FUNCTIONS = "".join(f"@handler({kind!r})\n{code}\n" for kind, (_, code, _) in CHANGES.items() if code)
NEW_CODE = PRELUDE + MODELS + FUNCTIONS
CONFIG = {"handlers": ["handlers", {"old.kind": "handlers:new_default"}]}


def check(one, *options, code=1):
    done = one.run_command("check", "--stored", "--json", *options)
    assert done.returncode == code, done.stdout + done.stderr
    assert SECRET not in done.stdout + done.stderr
    return json.loads(done.stdout)


def by_kind(report):
    return {misfit["kind"]: misfit for misfit in report["misfits"]}


def test_each_harmful_change_is_found_wherever_its_task_is_stored(daemon, client):
    one = daemon(handlers=NEW_CODE, config=CONFIG)
    for kind, (args, _, _) in CHANGES.items():
        client.enqueue(kind, args)
        client.enqueue(kind, args, delay="1h")
        client.enqueue_chain(Chain().then("new_default", {"a": 1}).then(kind, args))
        client.enqueue_group(Group().add("new_default", {"a": 1}).on_complete(kind, args))
        client.schedule(kind, kind, args, every="24h")
    client.enqueue("removed", queue="elsewhere")
    client.schedule("ended", "removed", every="24h", end="2020-01-01")

    report = check(one)
    found = by_kind(report)
    assert found.keys() == {kind for kind, (_, _, problem) in CHANGES.items() if problem}
    for kind, misfit in found.items():
        assert CHANGES[kind][2] in misfit["problem"]
        assert misfit["counts"] == {"stored schedule": 1, "unfinished task": 4}
        assert misfit["example"] == {"queue": "default", "id": kind}
        assert misfit["is_error"]
    assert (report["read"], report["other_queues"]) == (5 * len(CHANGES) + 1, ["elsewhere"])

    skipped = one.run_command("check", "--stored", *(f"--skip={kind[:-1]}*" for kind in found))
    assert (skipped.returncode, skipped.stdout.splitlines()[-1]) == (
        0,
        "read 56 tasks and schedules: no errors",
    )


STEPS = """
class Receipt(BaseModel):
    id: int
    {field}

def charge() -> Receipt:
    return Receipt(id=1)

def note() -> {noted}: ...

def finish(task):
    task.{wait}

@handler("fulfil")
def fulfil(order: str):
    task = current_task()
    task.step(f"charge:{{order}}", charge)
    task.step("untyped", lambda: 1)
    task.step(f"{name} {{order}}", int)
    task.step("note", note)
    finish(task)
"""


@pytest.mark.slow(in_gate=True)
def test_the_steps_of_a_waiting_task_are_checked_without_running_it(daemon, client, inspector):
    def code(field="", wait='sleep("pause", "1h")', name="notify", noted="None"):
        return PRELUDE + STEPS.format(field=field, wait=wait, name=name, noted=noted)

    one = daemon(handlers=code(), config={"handlers": ["handlers"]}).start()
    task = client.enqueue("fulfil", {"order": SECRET})
    wait_until(lambda: inspector.find_task(task.id).state is State.RETRY)

    one.write_handlers(code(field="fee: int = 0", name="renamed"))
    report = check(one, code=0)
    assert [(misfit["is_error"], misfit["problem"]) for misfit in report["misfits"]] == [
        (False, "has stored a step that its source does not call")
    ]
    assert report["unchecked"] == {"steps": 1}
    assert ": step 'untyped' of kind 'fulfil' (1)\n" in one.run_command("check", "--stored").stdout

    one.write_handlers("import socket" + code(noted="socket.socket"))
    assert "'note' (pydantic cannot validate a result of type" in by_kind(check(one))["fulfil"]["problem"]

    one.write_handlers(code(field="fee: int", wait='wait_for("pause", timeout=None)', noted="int"))
    problems = [
        "rejects its stored step 'charge:*' (fee: missing)",
        "rejects its stored step 'note' (the value: int_type)",
        "rejects its stored step 'pause' (a task.sleep is now a task.wait_for)",
    ]
    assert sorted(misfit["problem"] for misfit in check(one)["misfits"]) == problems
    reloaded = one.ask("reload", wait=True)
    assert [any(problem in line for line in reloaded["warnings"]) for problem in problems] == [True] * 3


LAZY = """
from chronosd import current_task, handler
lazy from billing import charge

@handler("fulfil")
def fulfil():
    current_task().step("charge", charge)
    current_task().sleep("pause", "1h")
"""


@pytest.mark.python315
@pytest.mark.slow
def test_a_reload_checks_a_step_whose_function_is_imported_lazily(daemon, client, inspector):
    one = daemon(handlers=LAZY, config={"handlers": ["handlers"]})
    (one.directory / "billing.py").write_text("def charge() -> int: return 1")
    one.start()
    task = client.enqueue("fulfil")
    wait_until(lambda: inspector.find_task(task.id).state is State.RETRY)
    (one.directory / "billing.py").write_text("def charge() -> list[int]: return [1]")
    assert "rejects its stored step 'charge'" in "".join(one.ask("reload", wait=True)["warnings"])


def test_a_reload_checks_an_application_that_removes_poll_as_eventlet_does(daemon, client):
    one = daemon(handlers=NEW_CODE, config=CONFIG).start()
    client.enqueue("removed", delay="1h")
    one.write_handlers("import select; vars(select).pop('poll', None)" + NEW_CODE)
    assert "kind 'removed' has no handler" in one.run_command("reload").stderr


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize("fault", ["time.sleep(3600)", "os._exit(1)"])
def test_a_validator_that_hangs_or_crashes_cannot_fail_a_reload(daemon, client, fault):
    one = daemon(handlers=NEW_CODE, config=CONFIG).start()
    client.enqueue("validated", {"order": {"id": "a"}}, delay="1h")
    one.write_handlers("import os, time" + NEW_CODE.replace("raise ValueError", f"{fault}; str"))
    done = one.run_command("reload")
    assert done.returncode == 0
    assert "could not be checked; run chronosd check --stored" in done.stderr


CTRL_C = """
import functools, os, signal

@functools.cache  # the validator runs twice, but a user presses the keys once
def interrupt_parent():
    os.kill(os.getppid(), signal.SIGINT)

def ctrl_c(text):
    interrupt_parent()
    signal.raise_signal(signal.SIGINT)
"""


def test_ctrl_c_prints_no_traceback(daemon, client):
    one = daemon(handlers=CTRL_C + NEW_CODE.replace("raise ValueError", "ctrl_c"), config=CONFIG)
    client.enqueue("validated", {"order": {"id": "a"}})
    done = one.run_command("check", "--stored")
    assert (done.returncode, "Traceback" in done.stderr) == (130, False)


def test_a_dead_letter_gets_only_a_warning(daemon, client, inspector):
    one = daemon(handlers=NEW_CODE, config=CONFIG).start()
    task = client.enqueue("narrowed", {"a": SECRET})
    wait_until(lambda: inspector.find_task(task.id).state is State.ARCHIVED)
    misfit = by_kind(check(one, code=0))["narrowed"]
    assert (misfit["is_error"], misfit["counts"]) == (False, {"dead letter": 1})


def test_a_renamed_queue_fails_if_no_other_daemon_serves_its_tasks(daemon, fresh_server, namespace):
    def start(queues):
        one = daemon(handlers=NEW_CODE, config=CONFIG | {"queues": queues}, redis_url=fresh_server.url)
        before = len(inspector.daemons())
        one.start()
        wait_until(lambda: len([found for found in inspector.daemons() if found.queues]) > before)
        return one

    with Redis.from_url(fresh_server.url) as redis:
        redis.execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@read", "+@connection")
    as_reader = ("--redis", fresh_server.url.replace("://", "://reader:pw@"))
    options = {"namespace": namespace, "timeout": LONG_S}
    with Client(fresh_server.url, **options) as client, Inspector(fresh_server.url, **options) as inspector:
        client.enqueue_many([("new_default", {"a": 1}, {"queue": "mail", "delay": "1h"})] * 50)
        client.schedule("digest", "new_default", {"a": 1}, every="24h", queue="mail")
        client.enqueue("of_go", queue="foreign")
        one = start(["mail", "empty"])
        one.write_config(CONFIG | {"queues": ["email"]})
        done = one.run_command("check", "--stored", *as_reader)
        assert done.returncode == 1
        assert "error: queue 'mail' has 50 unfinished tasks and 1 stored schedule, and only" in done.stdout
        assert "does not serve them: foreign (1 unfinished task)\n" in done.stdout

        other = start(["mail"])
        assert [(queue["queue"], queue["tasks"]) for queue in check(one, code=0)["unserved"]] == [
            ("mail", 50),
            ("foreign", 1),
        ]
        assert other.stop() == 0
        assert not check(one)["ok"]


def test_the_steps_of_large_tasks_are_read_in_small_replies(daemon, fresh_server, namespace):
    steps = {f"step:part {number}": b'"%b"' % (b"x" * 60_000) for number in range(130)}
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        tasks = client.enqueue_many([("parts", {}, {"delay": "1h"})] * 8)
    with Redis.from_url(fresh_server.url) as redis:
        for task in tasks:
            redis.hset(f"{namespace}:{{default}}:t:{task.id}", mapping={"steps": 1, **steps})
        code = """
def part() -> int: ...

@handler("parts")
def parts():
    for number in range(130):
        current_task().step(f"part {number}", part)
"""
        one = daemon(handlers=PRELUDE + code, config={"handlers": ["handlers"]}, redis_url=fresh_server.url)
        before = redis.info("memory")["used_memory"]
        assert by_kind(check(one))["parts"]["counts"] == {"unfinished task": 8}
        assert redis.info("memory")["used_memory_peak"] < 1.3 * before


def test_a_server_without_queues_does_not_pass(daemon):
    done = daemon(handlers=NEW_CODE, config=CONFIG).run_command("check", "--stored")
    assert done.returncode == 1
    assert "no queues in the namespace" in done.stderr


def test_a_user_who_may_only_read_checks_all_pages(daemon, fresh_server, namespace):
    with Client(fresh_server.url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("removed")
        client.enqueue_many([("new_default", {"a": 1})] * 1200)
        client.enqueue_many([("new_default", {"a": 1}, {"delay": "1h"})] * 1200)
    with Redis.from_url(fresh_server.url) as redis:
        redis.execute_command("ACL", "SETUSER", "reader", "on", ">pw", "~*", "+@read", "+@connection")
    url = fresh_server.url.replace("://", "://reader:pw@")
    report = check(daemon(handlers=NEW_CODE, config=CONFIG), "--redis", url)
    assert (report["read"], list(by_kind(report))) == (2401, ["removed"])


def test_a_cluster_is_read_on_all_its_nodes(daemon, cluster, namespace):
    queues = ["a", "b", "c"]
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        for queue in queues:
            client.enqueue("removed", queue=queue)
    one = daemon(handlers=NEW_CODE, config=CONFIG | {"queues": queues}, redis_url=cluster.url)
    assert by_kind(check(one))["removed"]["counts"] == {"unfinished task": 3}


@pytest.mark.slow
def test_the_primary_is_found_through_sentinel(daemon, tmp_path_factory, namespace):
    with Sentinels(tmp_path_factory.mktemp("sentinels")) as sentinels:
        with Client(sentinels.url, namespace=namespace, timeout=LONG_S) as client:
            client.enqueue("removed")
        one = daemon(handlers=NEW_CODE, config=CONFIG, redis_url=sentinels.url)
        assert list(by_kind(check(one))) == ["removed"]


@pytest.mark.slow(in_gate=True)
def test_the_tasks_of_django_are_bound_to_their_functions(daemon):
    one = daemon(config={"django": "mysite.settings", "handlers": {}})
    tasks = "from django.tasks import task\n@task\ndef kept(a: Unimported): ...\n@task\ndef changed({}): ..."
    write_project(one.directory, {"tasks.py": tasks.format("a")})
    run_in_project(one, "from shop.tasks import *; found = [kept.enqueue(1).id, changed.enqueue(1).id]")
    (one.directory / "shop/tasks.py").write_text(tasks.format("a, b"))
    ((kind, misfit),) = by_kind(check(one)).items()
    assert (kind, "'b'" in misfit["problem"]) == ("shop.tasks.changed", True)


@pytest.mark.parametrize(
    ("checked", "running", "is_same"),
    [
        ("releases/2/etc", "releases/1/etc", True),
        ("releases/1/etc", "releases/1/etc", True),
        ("releases/2/other", "releases/1/etc", False),
        ("billing", "mail", False),
        ("mail-2", "www", True),
    ],
)
def test_the_file_of_the_next_release_belongs_to_the_daemon_of_the_linked_one(
    tmp_path, checked, running, is_same
):
    for name in (checked, "releases/1/etc", "mail"):
        (tmp_path / name).mkdir(parents=True, exist_ok=True)
    (tmp_path / "current").symlink_to("releases/1")
    (tmp_path / "www").symlink_to("mail")
    files = (tmp_path / name / "chronos.yaml" for name in (checked, running))
    assert _is_release_of(*files) is is_same
