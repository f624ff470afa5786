"""Subtasks inherit their parent's key and priority: in a daemon, a `Worker` and the inline client."""

import time
from datetime import datetime

import pytest

from chronosd import State
from tests.support.apps import tenant_jobs as jobs
from tests.support.daemons.forms import FORMS, client_in_form
from tests.support.queues.limits import most_at_once
from tests.support.waiting import LONG_S, wait_until

QUEUES = {
    "default": {"per_key": {"max_in_flight": 1}},
    "other": {},
    "ordered": {"per_key": {"ordered": True}},
    "kinds": {"per_kind": {"tenant:parent": {"max_in_flight": 1}}},
}
CONFIG = {"handlers": [jobs.__name__], "queues": QUEUES}
INHERITED, NO_KEY, NEITHER = ["a", 7], [None, 7], [None, 0]
RECEIVED = {
    "call": INHERITED,
    "name": INHERITED,
    "first": INHERITED,
    "other queue": INHERITED,
    "own values": ["b", -1],
    "own key": ["b", 7],
    "call turns off": NEITHER,
    "handler turns off": NEITHER,
    "name turns off": NEITHER,
    "function returns None": NO_KEY,
    "ordered queue": NO_KEY,
    "per_kind": INHERITED,
    "chain": INHERITED,
    "group": [INHERITED, NO_KEY, INHERITED, INHERITED],
    "grandchild": INHERITED,
    "grandchild in an ordered queue": NO_KEY,
}


@pytest.fixture(params=FORMS)
def form(request):
    with client_in_form(request, CONFIG, jobs.FUNCTIONS) as client:
        yield client


@pytest.mark.parametrize("queue", ["default", "ordered"])
def test_a_subtask_inherits_unless_it_has_its_own_value_or_an_ordered_queue(form, queue):
    parent = jobs.parent.using(queue=queue, key="a", priority=7)
    tasks = {child: form.enqueue(parent.bind(child)) for child in RECEIVED}
    assert {child: form.result(task, timeout=LONG_S) for child, task in tasks.items()} == RECEIVED


def test_a_plain_enqueue_inherits_nothing_and_a_parent_without_a_key_passes_none_on(form):
    (task_id,) = form.result(form.enqueue(jobs.parent.using(key="a", priority=7).bind("enqueue")))
    assert form.result(task_id) == NEITHER
    assert form.result(form.enqueue(jobs.parent.bind("call"))) == NEITHER
    assert form.result(form.enqueue(jobs.parent.using(priority=7).bind("call"))) == NO_KEY


def test_all_attempts_have_the_time_of_the_enqueue(form):
    before = time.time()
    task = form.enqueue(jobs.times.bind())
    after = time.time()
    first, last, _ = form.result(task)
    assert first == last
    assert last.endswith("+00:00")
    assert before - 0.002 <= datetime.fromisoformat(last).timestamp() <= after + 0.002


PAGES = """
import asyncio
from chronosd import Group, Signal, TaskFailed, current_task, handler
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()

@handler("page")
async def page(number: int) -> int:
    with ledger.run(current_task().id):
        await asyncio.sleep(0.005)
    return number

@handler("book", retention="1h")
async def book() -> int:
    group = Group()
    for number in range(40):
        group.add(page.bind(number))
    return sum(await current_task().run("pages", group))

@handler("stuck")
async def stuck() -> None:
    ledger.write("start", current_task().id)
    await asyncio.sleep(0.05)

def many():
    group = Group()
    for _ in range(2000):
        group.add(stuck.bind())
    return group

@handler("race", retention="1h")
async def race(timeout: str) -> str | None:
    winner, _ = await current_task().first("race", {"done": many(), "stop": Signal("stop")}, timeout=timeout)
    return winner

@handler("fail", max_retry=0, key=False)
async def fail() -> None:
    raise ValueError

@handler("both", retention="1h")
async def both() -> str:
    try:
        async with asyncio.TaskGroup() as branches:
            branches.create_task(current_task().run("many", many()))
            branches.create_task(current_task().run("fail", fail.using(delay=1).bind()))
    except* TaskFailed:
        pass
    return "stopped"

@handler("gather", retention="1h")
async def gather() -> int:
    ledger.write("parent", current_task().id)
    return sum(await asyncio.gather(*(current_task().run(f"p{n}", page.bind(n)) for n in range(8))))
"""


def test_subtasks_obey_the_limit_of_their_tenant_on_two_daemons(daemon, client):
    config = {"handlers": ["handlers"], "queues": QUEUES, "concurrency": 50}
    daemons = [daemon(handlers=PAGES, config=config).start() for _ in range(2)]
    assert client.result(client.enqueue("book", key="acme"), timeout=LONG_S) == 780
    assert most_at_once(one.ledger for one in daemons) == 1


@pytest.mark.parametrize(
    ("options", "winner"), [({"key": "acme"}, "stop"), ({"key": "acme"}, None), ({"priority": 5}, "stop")]
)
def test_a_signal_or_timeout_reaches_a_parent_before_its_pending_subtasks_run(
    daemon, client, options, winner
):
    one = daemon(handlers=PAGES, config={"handlers": ["handlers"], "concurrency": 1}).start()
    task = client.enqueue("race", {"timeout": "1h" if winner else "1s"}, **options)
    if winner:
        wait_until(one.ledger.starts)
        client.signal(task, "stop")
    assert client.result(task, timeout=LONG_S) == winner
    assert len(one.ledger.starts()) < 2000


def test_the_failure_of_one_child_reaches_a_parent_before_its_other_subtasks_run(daemon, client):
    one = daemon(handlers=PAGES, config={"handlers": ["handlers"], "concurrency": 1}).start()
    assert client.result(client.enqueue("both", key="acme"), timeout=LONG_S) == "stopped"
    assert len(one.ledger.starts()) < 2000


def test_a_parent_that_only_collects_results_is_not_replayed_for_each(daemon, client):
    one = daemon(handlers=PAGES, config={"handlers": ["handlers"], "queues": QUEUES}).start()
    assert client.result(client.enqueue("gather", key="acme"), timeout=LONG_S) == 28
    assert len(one.ledger.entries("parent")) < 5


def test_the_pause_of_a_tenant_and_its_unfinished_tasks_cover_subtasks(daemon, client):
    client.pause_key("other", "a")  # first, because an idle worker may start one more task
    daemon(config=CONFIG).start()
    task = client.enqueue(jobs.parent.using(key="a").bind("other queue"))
    expected = [("tenant:parent", State.RETRY), ("tenant:plain", State.PENDING)]
    wait_until(lambda: [(task.kind, task.state) for task in client.unfinished(key="a")] == expected)
    client.resume_key("other", "a")
    assert client.result(task) == ["a", 0]
    assert client.unfinished(key="a") == []
