"""The rule of `concurrency: auto`, with samples recorded on an idle and on a crowded host."""

from itertools import count

import pytest

from chronosd.ipc.costs import Costs
from chronosd.worker.auto.cpu_budget import CpuBudget, Sample, Usage
from chronosd.worker.auto.overload import is_overloaded
from tests.support.rigs.cpu_samples import recorded

HOSTS = ("idle", "crowded")
COMPUTING = [
    (name, host) for name in ("python", "native", "sqlite", "thread_pool", "child") for host in HOSTS
]
COMPUTING.append(("python", "no-proc"))
BLOCKED = [("blocked", host) for host in (*HOSTS, "no-proc")]
WAITING = [*BLOCKED, *((name, host) for name in ("sleeping_child", "polling") for host in HOSTS)]
QUEUE, OTHER, LIMITED = range(3)


def new_budget(cores=1, *, timeout_s=1800, costs=None):
    return CpuBudget(3, cores, lambda queue: queue == LIMITED, lambda kind: timeout_s, costs or Costs())


def replay(budget, name, host="idle", *, kind="", queue=QUEUE, ends=False):
    """Returns whether the budget was spent after each sample."""
    spent = []
    for sample in recorded(name, host):
        for key in sample.tasks:
            budget.track(key, queue, kind or name)
        budget.observe(sample)
        spent.append(budget.is_exhausted)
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


def simulate(budget, wait_s, cpu_s, seconds):
    """Runs a backlog of tasks that wait and then share one core. Returns the most that computed at once."""
    step_s, keys, tasks, most = 0.05, count(), {}, 0
    for _ in range(round(seconds / step_s)):
        while len(tasks) < 64 and budget.start(key := next(keys), QUEUE, "job"):
            tasks[key] = Usage(0.0)
        computing = [key for key, usage in tasks.items() if usage.age_s >= wait_s]
        most = max(most, len(computing))
        for key, usage in tasks.items():
            used_s = step_s / len(computing) if key in computing else 0.0
            tasks[key] = Usage(usage.age_s + step_s, usage.cpu_s + used_s, slices=10 * (key in computing))
        budget.observe(Sample(step_s, step_s * bool(computing), 0.0, 0.0, 0, tasks))
        for key in computing:
            if tasks[key].cpu_s >= cpu_s:
                budget.end(key, tasks[key].cpu_s, tasks.pop(key).age_s)
    return most


def steady(budget, tasks, share, slices_per_s, seconds=5, queued=0.0):
    """Observes tasks of one kind that each use a share of a core."""
    for key in range(tasks):
        budget.track(key, QUEUE, "job")
    for age_s in range(1, seconds + 1):
        usages = dict.fromkeys(range(tasks), Usage(age_s, age_s * share, slices_per_s))
        budget.observe(Sample(1.0, tasks * share, queued, 0.0, 0, usages))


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
    assert budget.fetchable(QUEUE) >= 64
    assert 2 <= starts(budget, name) <= 5  # on the crowded host they got little CPU time
    assert budget.fetchable(QUEUE) == 0
    assert starts(budget, "mail") == 64


@pytest.mark.parametrize(("name", "host"), BLOCKED)
def test_a_waiting_kind_is_remembered(name, host):
    budget = new_budget()
    replay(budget, name, host, ends=True)
    assert starts(budget, name) >= 16  # after only two tasks


@pytest.mark.parametrize("host", HOSTS)
def test_one_long_computation_leaves_room(host):
    budget = new_budget()
    replay(budget, "mixed", host)
    assert budget.load == pytest.approx(1, abs=0.1)
    assert budget.fetchable(QUEUE) > 0


def test_tasks_of_a_computing_kind_that_block_make_room_after_its_cost():
    budget = new_budget()
    complete(budget, "report", 2, 2)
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
    ("cpu_s", "age_s", "expected"),
    [(0.01, 0.01, 64), (0.02, 0.02, 4), (0.01, 2, 64), (0.1, 0.1, 2), (0.1, 2, 8), (0.4, 1, 2), (9, 9, 2)],
)
def test_the_number_of_starts_follows_the_cpu_time_of_a_task(cpu_s, age_s, expected):
    budget = new_budget()
    complete(budget, "job", cpu_s, age_s)
    assert starts(budget, "job") == expected


def test_one_quick_task_does_not_make_a_new_kind_pass_for_light():
    budget = new_budget()
    budget.start(0, QUEUE, "report")
    budget.end(0, 0.0, 0.001)
    assert starts(budget, "report") == 2


def test_a_new_kind_that_waits_briefly_is_batched_while_its_cost_is_mostly_a_guess():
    budget = new_budget()
    for key in range(8):
        budget.track(key, QUEUE, "job")
        budget.end(key, 0.0001, 0.05)
    assert starts(budget, "job") >= 8


def test_few_tasks_compute_at_once_if_each_waits_first():
    assert 2 <= simulate(new_budget(), wait_s=1, cpu_s=0.5, seconds=60) <= 8


@pytest.mark.parametrize("cpu_s", [0.05, 0.1, 0.2])
def test_few_tasks_that_only_compute_run_at_once_however_brief_they_are(cpu_s):
    budget = new_budget(costs=(costs := Costs()))
    assert 2 <= simulate(budget, wait_s=0, cpu_s=cpu_s, seconds=30) <= 3
    assert 2 <= simulate(new_budget(costs=costs), wait_s=0, cpu_s=cpu_s, seconds=30) <= 3


def test_a_new_kind_that_waits_fills_the_worker_soon_after_its_first_end():
    assert simulate(new_budget(), wait_s=2, cpu_s=0, seconds=5) >= 10


def test_a_few_cheap_tasks_do_not_make_a_costly_kind_pass_for_cheap():
    budget = new_budget()
    complete(budget, "job", 1, 2)
    for _ in range(5):
        budget.track(0, QUEUE, "job")
        budget.end(0, 0.001, 1)
    assert starts(budget, "job") == 2


def test_tasks_that_have_waited_for_half_their_timeout_let_more_start():
    budget = new_budget(timeout_s=4)
    steady(budget, 8, share=0.0, slices_per_s=0, seconds=3)
    assert starts(budget, "job") == 64


def test_a_loop_that_releases_the_gil_all_the_time_is_not_polling():
    budget = new_budget()
    steady(budget, 2, share=0.5, slices_per_s=20_000)
    assert budget.is_exhausted


@pytest.mark.parametrize(("slices_per_s", "is_exhausted"), [(200, True), (800, False)])
def test_many_threads_that_wait_for_the_gil_are_told_from_many_that_poll(slices_per_s, is_exhausted):
    budget = new_budget()
    steady(budget, 40, share=1 / 40, slices_per_s=slices_per_s)
    assert budget.is_exhausted == is_exhausted


@pytest.mark.parametrize(("share", "is_exhausted"), [(0.03, True), (0.005, False)])
def test_on_a_crowded_host_a_few_threads_that_compute_are_told_from_threads_that_poll(share, is_exhausted):
    budget = new_budget()
    steady(budget, 5, share=share, slices_per_s=200, queued=2.0)
    assert budget.is_exhausted == is_exhausted


@pytest.mark.parametrize(
    ("share", "slices_per_s", "is_exhausted"), [(0.07, 355, True), (0.05, 331, True), (0.07, 450, False)]
)
def test_computing_threads_that_preempt_each_other_do_not_pass_for_polling(share, slices_per_s, is_exhausted):
    """The figures of the computing threads were measured on a crowded host."""
    budget = new_budget()
    steady(budget, 5, share=share, slices_per_s=slices_per_s, queued=1.5)
    assert budget.is_exhausted == is_exhausted


def test_the_children_of_one_task_count_for_its_whole_kind():
    budget = new_budget()
    for key in range(3):
        budget.track(key, QUEUE, "job")
    budget.observe(Sample(2.0, 0.0, 0.0, 0.0, 0, {0: Usage(2, children=3), 1: Usage(2), 2: Usage(2)}))
    assert budget.load == pytest.approx(3)


def test_the_next_worker_knows_a_cheap_kind():
    complete(new_budget(costs=(costs := Costs())), "job", 0.0001, 2)
    assert starts(new_budget(costs=costs), "job") == 64


def test_the_next_worker_does_not_repeat_a_crowd_that_no_task_has_survived():
    budget = new_budget(timeout_s=8, costs=(costs := Costs()))
    complete(budget, "job", 0.0001, 2)
    steady(budget, 64, share=1 / 64, slices_per_s=200, seconds=8)
    assert simulate(new_budget(costs=costs), wait_s=3, cpu_s=1, seconds=6) <= 2


def test_a_brief_or_unknown_kind_starts_behind_three_computations():
    budget = new_budget()
    complete(budget, "alert", 0.05, 2, OTHER)
    complete(budget, "icon", 0.05, 0.05, OTHER)
    for key in range(3):
        budget.track(key, QUEUE, "report")
    assert starts(budget, "new", OTHER) == 1
    assert starts(budget, "alert", OTHER) >= 5
    assert starts(budget, "icon", OTHER) == 1  # it only computes, so a second would not end sooner


def test_many_unknown_kinds_do_not_all_start():
    budget = new_budget()
    complete(budget, "mail", 0.0001, 0.05)
    assert sum(starts(budget, f"report-{number}") for number in range(30)) == 5
    assert starts(budget, "mail") == 64


def test_only_work_outside_the_gil_gets_further_cores():
    assert all(replay(new_budget(cores=8), "python"))
    assert not replay(new_budget(cores=8), "child")[-1]
    budget = new_budget(cores=4)
    for tick in range(1, 100):  # native code on a large host
        budget.start(int(budget.load), QUEUE, "native")
        tasks = int(budget.load)
        budget.observe(Sample(1.0, tasks, 0.0, 0.0, 0, dict.fromkeys(range(tasks), Usage(tick, tick))))
    assert tasks == 5


@pytest.mark.parametrize(("kind", "queue"), [("other", QUEUE), ("report", LIMITED)])
def test_a_kind_that_does_not_run_or_a_rate_limited_queue_gets_one_more_start(kind, queue):
    budget = new_budget()
    for costly in ("report", "other", "third"):
        complete(budget, costly, 9, 9)
    assert [starts(budget, "report"), starts(budget, kind, queue), starts(budget, "third")] == [2, 1, 0]


def test_a_queue_of_waiting_tasks_stays_open_beside_one_that_computes():
    budget = new_budget()
    complete(budget, "mail", 0.0001, 0.05, OTHER)
    starts(budget, "report")
    assert budget.fetchable(QUEUE) == 0
    assert budget.fetchable(OTHER) > 30


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize("name", ["many_python", "many_blocked", "python", "mixed"])
def test_only_many_computing_tasks_are_an_overload(name, host):
    assert is_overloaded(recorded(name, host)[-1], cores=1) == (name == "many_python")


def test_a_task_ends_although_a_frozen_clock_has_jumped_back():
    budget = new_budget()
    budget.start(0, QUEUE, "job")
    budget.end(0, 0.001, -1e9)
    assert budget.load == 0


@pytest.mark.parametrize("host", HOSTS)
@pytest.mark.parametrize(("name", "is_shared"), [("python", True), ("blocked", False), ("polling", False)])
def test_limited_tasks_that_compute_share_the_core_without_adding_to_the_load(name, is_shared, host):
    budget = CpuBudget(3, 1, bool, lambda kind: 1800, Costs(), exempt={name})
    assert not any(replay(budget, name, host))
    assert (budget.load, budget.sharing > 1) == (0, is_shared)
    assert starts(budget, name) == 64


@pytest.mark.parametrize(("cores", "sharing"), [(0.6, 0), (1.0, 2), (2.0, 0)])
def test_two_tasks_share_a_core_only_if_they_use_about_one(cores, sharing):
    budget = new_budget(cores=2)
    for tick in range(1, 10):
        for key in range(2):
            budget.track(key, QUEUE, "job")
        budget.observe(
            Sample(1.0, cores, 0.0, 0.0, 0, dict.fromkeys(range(2), Usage(tick, tick * cores / 2)))
        )
    assert budget.sharing == sharing


def test_the_tasks_of_a_limited_kind_are_fetched_as_if_they_cost_nothing():
    budget = CpuBudget(3, 1, bool, lambda kind: 1800, Costs(), exempt={"render"})
    complete(budget, "render", cpu_s=1.0, age_s=1.0)
    assert budget.fetchable(QUEUE) >= 64
