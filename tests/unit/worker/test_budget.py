"""The rule of `concurrency: auto`, with samples recorded on an idle and on a crowded host."""

import pytest

from chronosd.worker.auto.budget import Budget, Sample, Usage
from chronosd.worker.auto.overload import is_overloaded
from tests.support.cpu_samples import recorded

HOSTS = ("idle", "crowded")
COMPUTING = [(name, host) for name in ("python", "native", "thread_pool", "child") for host in HOSTS]
COMPUTING.append(("python", "no-proc"))
BLOCKED = [("blocked", host) for host in (*HOSTS, "no-proc")]
WAITING = [*BLOCKED, *((name, host) for name in ("sleeping_child", "polling") for host in HOSTS)]
QUEUE, OTHER, LIMITED = range(3)


def new_budget(cores=1):
    return Budget(3, cores, lambda queue: queue == LIMITED)


def replay(budget, name, host="idle", *, kind="", queue=QUEUE, ends=False):
    """Returns whether the budget was spent after each sample."""
    spent = []
    for sample in recorded(name, host):
        for key in sample.tasks:
            budget.track(key, queue, kind or name)
        budget.observe(sample)
        spent.append(budget.is_spent)
    for key, usage in sample.tasks.items() if ends else ():
        budget.end(key, usage.cpu_s, usage.age_s)
    return spent


def starts(budget, kind, queue=QUEUE):
    """How many of 64 tasks may start."""
    return sum(budget.start(object(), queue, kind) for _ in range(64))


def complete(budget, kind, cpu_s, age_s, queue=QUEUE):
    for key in range(100):
        assert budget.start(key, queue, kind)
        budget.end(key, cpu_s, age_s)


@pytest.mark.parametrize(("name", "host"), COMPUTING)
def test_two_computing_tasks_spend_the_budget_throughout(name, host):
    assert all(replay(new_budget(), name, host))


@pytest.mark.parametrize(("name", "host"), WAITING)
def test_waiting_tasks_come_to_count_for_nothing(name, host):
    budget = new_budget()
    replay(budget, name, host)
    assert budget.load < 0.05


@pytest.mark.parametrize(("name", "host"), COMPUTING)
def test_a_computing_kind_is_remembered_through_a_run_of_waiting_tasks(name, host):
    budget = new_budget()
    replay(budget, name, host, ends=True)
    complete(budget, "mail", 0.0001, 0.05)
    assert budget.room(QUEUE) >= 64
    assert 2 <= starts(budget, name) <= 5  # on the crowded host they got little CPU time
    assert budget.room(QUEUE) == 0
    assert starts(budget, "mail") == 64


@pytest.mark.parametrize(("name", "host"), BLOCKED)
def test_a_waiting_kind_is_remembered(name, host):
    budget = new_budget()
    replay(budget, name, host, ends=True)
    assert starts(budget, name) == 64


@pytest.mark.parametrize("host", HOSTS)
def test_one_long_computation_leaves_room(host):
    budget = new_budget()
    replay(budget, "mixed", host)
    assert budget.load == pytest.approx(1, abs=0.1)
    assert budget.room(QUEUE) > 0


def test_tasks_of_a_computing_kind_that_block_make_room():
    budget = new_budget()
    complete(budget, "report", 100, 100)
    assert not replay(budget, "blocked", kind="report")[-1]


def test_tasks_of_a_waiting_kind_that_compute_spend_the_budget():
    budget = new_budget()
    complete(budget, "job", 0.0001, 0.05)
    assert replay(budget, "many_python", kind="job")[-1]


def test_a_kind_that_computes_after_a_download_counts_during_the_download():
    budget = new_budget()
    complete(budget, "convert", 20, 23)
    assert all(replay(budget, "blocked", kind="convert"))


@pytest.mark.parametrize(
    ("cpu_s", "age_s", "expected"), [(0.01, 0.01, 64), (0.05, 2, 64), (0.4, 1, 4), (9, 9, 2)]
)
def test_the_number_of_starts_follows_the_share_of_cpu_time(cpu_s, age_s, expected):
    budget = new_budget()
    complete(budget, "job", cpu_s, age_s)
    assert starts(budget, "job") == expected


def test_one_quick_task_does_not_make_a_new_kind_pass_for_light():
    budget = new_budget()
    budget.start(0, QUEUE, "report")
    budget.end(0, 0.0, 0.001)
    assert starts(budget, "report") == 5


def test_only_work_outside_the_gil_gets_further_cores():
    assert all(replay(new_budget(cores=8), "python"))
    assert not replay(new_budget(cores=8), "child")[-1]
    budget = new_budget(cores=4)
    for tick in range(1, 100):  # native code on a large host
        budget.start(int(budget.load), QUEUE, "native")
        count = int(budget.load)
        budget.observe(Sample(1.0, count, 0.0, 0.0, 0, dict.fromkeys(range(count), Usage(tick, tick))))
    assert count == 5


@pytest.mark.parametrize(("kind", "queue"), [("other", QUEUE), ("report", LIMITED)])
def test_a_kind_that_does_not_run_or_a_rate_limited_queue_gets_one_more_start(kind, queue):
    budget = new_budget()
    assert [starts(budget, "report"), starts(budget, kind, queue), starts(budget, "third")] == [2, 1, 0]


def test_a_queue_of_waiting_tasks_stays_open_beside_one_that_computes():
    budget = new_budget()
    complete(budget, "mail", 0.0001, 0.05, OTHER)
    starts(budget, "report")
    assert budget.room(QUEUE) == 0
    assert budget.room(OTHER) > 30


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("name", ["many_python", "many_blocked", "python", "mixed"])
def test_only_many_computing_tasks_are_an_overload(name, host):
    assert is_overloaded(recorded(name, host)[-1], cores=1) == (name == "many_python")


def test_a_task_ends_although_a_frozen_clock_has_jumped_back():
    budget = new_budget()
    budget.start(0, QUEUE, "job")
    budget.end(0, 0.001, -1e9)
    assert budget.load == 0
