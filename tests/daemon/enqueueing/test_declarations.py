"""Workers publish their declarations, and the commands and handlers use them."""

import json

from chronosd import Client, Kind, Worker, current_task, handler, log
from chronosd.broker.admin.kinds import published_kinds
from chronosd.handlers.kind import declarations
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
from chronosd import current_task, handler
from tests.support.apps.ledger import Ledger

@handler("pay", queue="ledger", unique="1h", max_retry=0, discard=True)
def pay(account: str, amount: int = 1): ...

@handler("book", queue="ledger", key=lambda account: account)
def book(account: str): ...

@handler("order")
def order():
    info = current_task().client.enqueue("book", {"account": "acme"})
    Ledger.of_environment().write("end", info.queue)
"""
CONFIG = {"handlers": ["handlers"], "queues": ["default", "mail"]}


def test_the_command_and_a_handler_apply_them(daemon, redis, ns, inspector):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    wait_until(lambda: redis.exists(ns.kinds), what="the publication")

    def enqueue(*words):
        return one.run_command("enqueue", *words)

    first, second = (enqueue("pay", '{"account": "a"}', "--json") for _ in range(2))
    facts = json.loads(first.stdout)
    assert (facts["queue"], facts["max_retry"]) == ("ledger", 0)
    assert b'"no_archive":true' in redis.hget(ns.queue("ledger").task(facts["id"]), "msg")
    assert second.returncode != 0
    assert "holds the unique lock" in second.stderr
    assert "duplicate of task" in enqueue("pay", '{"account": "b"}\n{"amount": 1, "account": "b"}').stderr
    assert "declares unique" in enqueue("pay", "--count", "2").stderr
    assert inspector.find_task(enqueue("book", '{"account": "a"}').stdout.split()[0]).key == "a"
    assert " ledger " in enqueue("book", '{"account": "a"}', "--key", "a").stdout
    assert " default " in enqueue("book", '{"account": "a"}', "--no-declarations").stdout
    enqueue("order")
    assert wait_until(one.ledger.ends, what="the handler") == {"ledger": 1}


def test_the_command_applies_them_while_no_daemon_runs(daemon, redis, redis_url, ns):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    wait_until(lambda: redis.exists(ns.kinds), what="the publication")
    assert one.stop() == 0

    unknown = one.run_command("enqueue", "pai")
    assert unknown.returncode == 0
    assert "kind 'pai' (did you mean 'pay'?)" in unknown.stderr
    server = ("--redis", redis_url, "--namespace", ns.prefix)
    assert " ledger " in one.run_command("enqueue", "pay", '{"account": "a"}', *server).stdout


def test_a_schedule_of_the_file_must_name_the_declared_queue(daemon):
    def check(config=CONFIG, **more):
        schedules = {"daily": {"kind": "pay", "every": "1d", "args": {"account": "a"}, **more}}
        one = daemon(handlers=HANDLERS, config=config, schedules=schedules)
        return one.run_command("check")

    rejected = check()
    assert rejected.returncode == 78
    assert "schedules.daily: kind pay declares the queue ledger; add `queue: ledger`" in rejected.stderr
    assert check(queue="default").returncode == check(CONFIG | {"declarations": False}).returncode == 0


def test_a_worker_in_the_process_publishes_and_applies_them(redis_url, redis, ns, monkeypatch):
    monkeypatch.setattr(log, "_is_configured", False)  # by an earlier test in this process

    @handler("declared:inner", queue="ledger")
    def inner(): ...

    @handler("declared:outer", retention="1h")
    def outer() -> str:
        return current_task().client.enqueue("declared:inner").queue

    with (
        Worker([inner, outer], redis=redis_url, namespace=ns.prefix),
        Client(redis_url, namespace=ns.prefix, timeout=LONG_S) as client,
    ):
        wait_until(lambda: redis.exists(ns.kinds), what="the publication")
        del declarations[-2:]  # so that only the publication is left
        assert client.result(client.enqueue("declared:outer")) == "ledger"


def test_a_worker_whose_publication_is_refused_warns_once_runs_tasks_and_tries_again(
    daemon, client, redis, ns
):
    redis.set(ns.kinds, "no hash")
    one = daemon(workers=1).start()
    wait_until(lambda: one.log_records("could not publish the declarations"), what="the warning")
    task = client.enqueue(Kind("count"))
    wait_until(lambda: one.ledger.ends()[task.id], what="the task")
    redis.delete(ns.kinds)
    wait_until(lambda: redis.exists(ns.kinds), what="the publication")
    assert one.stop() == 0
    assert len(one.log_records("could not publish the declarations")) == 1


def test_a_running_daemon_restores_its_declarations_after_a_canary_and_after_a_flush(
    daemon, runner, redis, ns
):
    def wait_for_queue(name):
        def declared():
            kinds = runner.run(published_kinds(ns))
            return "pay" in kinds and kinds["pay"].options["queue"]

        wait_until(lambda: declared() == name, what=f"the queue {name}")

    daemon(handlers=HANDLERS, config=CONFIG).start()
    wait_for_queue("ledger")
    canary = daemon(handlers=HANDLERS.replace('"ledger"', '"canary"'), config=CONFIG).start()
    wait_for_queue("canary")
    assert canary.stop() == 0
    wait_for_queue("ledger")
    redis.delete(ns.kinds)
    wait_for_queue("ledger")


TIPS = """
from chronosd import handler

@handler("tip", unique="1h")
def tip(to: str, amount: float, currency: str = "EUR"): ...

tip.schedule(every="1s", name="code", args={"to": "code", "amount": 10})
"""


def test_every_form_of_schedule_skips_for_a_task_with_equal_arguments(daemon, client, inspector):
    inspector.pause("default")
    names = {"file", "code", "stored"}
    for name in names:
        client.enqueue("tip", {"currency": "EUR", "amount": 10.0, "to": name}, unique="1h")
    client.schedule(
        "stored", "tip", {"to": "stored", "amount": 10, "currency": "EUR"}, every="1s", unique="1h"
    )
    schedules = {"file": {"kind": "tip", "every": "1s", "args": {"to": "file", "amount": 10}}}
    running = daemon(handlers=TIPS, config=CONFIG, schedules=schedules).start()
    wait_until(lambda: len(running.log_records("schedule skips triggers until a task has ended")) >= 2)
    wait_until(lambda: running.log_records("stored schedules skipped a trigger"))
    for name in names:
        assert "is unique" in running.run_command("schedule", "run", name).stderr
    assert inspector.queue_stats("default").pending == len(names)


def test_without_the_code_the_command_asks_for_a_computed_key(daemon, redis, ns):
    one = daemon(handlers=HANDLERS, config=CONFIG).start()
    wait_until(lambda: redis.exists(ns.kinds), what="the publication")
    (one.directory / "handlers.py").unlink()
    assert "--key" in one.run_command("enqueue", "book", '{"account": "a"}').stderr
    assert " ledger " in one.run_command("enqueue", "book", '{"account": "a"}', "--key", "a").stdout
