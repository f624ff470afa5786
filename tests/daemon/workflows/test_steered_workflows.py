"""Workflows with failing members, and their cancellation, in running daemons and in a `Worker`."""

from chronosd import Chain, Group, Worker, current_task, handler
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import os
    import time
    from tests.support.apps.ledger import Ledger

    ledger = Ledger.of_environment()


    async def step(task):
        with ledger.run(task.id, task.attempt):
            return 7


    def fail(task):
        raise ValueError("no")


    def crash(task):
        os._exit(1)


    def hang(task):
        with ledger.run(task.id, task.attempt):
            time.sleep(600)


    def report(task):
        return [task.key, task.group_results(int), sorted(task.group_failures().items())]
"""
KINDS = {name: f"handlers:{name}" for name in ("step", "fail", "crash", "hang", "report")}
RARELY = "2s"
"""The forwarder's interval: the queue looks empty for so long before a failure is reported."""


def test_a_burst_runs_the_callback_of_members_that_raise_crash_and_expire(daemon, client):
    group = Group().add("step").add("fail", max_retry=0).add("crash", max_retry=0).add("step", expires=-1)
    info = client.enqueue_group(group.on_complete("report", allow_failures=True, key="k", retention="1h"))
    one = daemon(handlers=HANDLERS, config={"handlers": KINDS}, concurrency=1, forward_interval=RARELY)
    assert one.run_command("run", "--burst").returncode == 0
    key, results, failures = client.result(info.callback_id, timeout=0)
    errors = dict(failures)
    assert (key, results, list(errors)) == ("k", [7, None, None, None], [1, 2, 3])
    assert (errors[1], errors[3]) == ("ValueError: no", "expired")
    assert "worker" in errors[2]
    assert client.workflow(info).state == "finished"


def test_wait_idle_waits_for_the_callback_of_a_failed_member(redis_url, namespace):
    @handler("steered:fail", max_retry=0)
    def fail():
        raise ValueError("no")

    @handler("steered:report", retention="1h")
    def report():
        return current_task().group_failures()[0]

    with Worker([fail, report], redis=redis_url, namespace=namespace, forward_interval=RARELY) as worker:
        group = Group().add(fail.bind()).on_complete(report.bind(), allow_failures=True)
        info = worker.client.enqueue_group(group)
        worker.wait_idle(60)
        assert worker.client.result(info.callback_id, timeout=0) == "ValueError: no"


def test_force_stops_a_member_that_ignores_its_cancellation(daemon, client):
    one = daemon(handlers=HANDLERS, config={"handlers": KINDS}, workers=1, kill_grace="200ms").start()
    info = client.enqueue_group(Group().add("hang").on_complete("report", allow_failures=True))
    wait_until(one.ledger.starts, what="the member's start")
    assert client.cancel_workflow(info) == 1
    assert one.run_command("workflow", "cancel", info.id, "--force", "--yes").returncode == 0

    def tasks():
        return [(task.state, task.error) for task in client.workflow(info).tasks]

    wait_until(lambda: one.log_records("worker killed"), what="the kill")
    wait_until(lambda: tasks() == [("archived", "cancelled"), ("cancelled", "")], what="its end")


def test_members_with_an_ordered_key_run_in_order_despite_failures(daemon, client):
    config = {"handlers": KINDS, "queues": {"default": {"per_key": {"ordered": True}}}}
    one = daemon(handlers=HANDLERS, config=config).start()
    group = Group()
    for index in range(12):
        group.add("fail" if index == 3 else "step", key="k", max_retry=0)
    group.on_complete("report", key="k", allow_failures=True, retention="1h")
    info = client.enqueue_chain(Chain().then("step", key="k").then_group(group))
    assert client.result(info.last_id, timeout=LONG_S)[2] == [[3, "ValueError: no"]]
    started = [entry.id for entry in sorted(one.ledger.entries("start"), key=lambda entry: entry.at_ns)]
    assert started == [f"{info.id}:0", *(f"{info.id}:1:m{index}" for index in range(12) if index != 3)]


def test_no_fast_chain_escapes_its_cancellation(daemon, client):
    chain = Chain()
    for index in range(1000):
        chain.then("step", queue="ab"[index % 2])
    one = daemon(handlers=HANDLERS, config={"handlers": KINDS, "queues": {"a": 1, "b": 1}}).start()
    last_links = {}
    for _ in range(5):
        id_ = client.enqueue_chain(chain).id
        wait_until(lambda id_=id_: one.ledger.starts()[f"{id_}:3"], what="its fourth link")
        client.cancel_workflow(id_)
        stored = [task.link for task in client.workflow(id_).tasks if task.is_stored]
        started = [int(task_id[37:]) for task_id in one.ledger.starts() if task_id.startswith(id_)]
        last_links[id_] = max(*stored, *started)

    def unfinished():
        return [
            t for id_ in last_links for t in client.workflow(id_).tasks if t.state in ("pending", "active")
        ]

    wait_until(lambda: not unfinished(), what="the end of the cancelled tasks")
    assert one.stop() == 0
    assert all(int(task_id[37:]) <= last_links[task_id[:36]] for task_id in one.ledger.starts())
