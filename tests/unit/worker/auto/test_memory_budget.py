"""The rule for memory, in a simulated container that raises an error when its limit is exceeded."""

import random

import pytest

from chronosd.ipc.reservations import Reservation
from chronosd.worker.auto.memory_budget import CLAIM_TIMEOUT_S
from chronosd.worker.auto.memory_needs import MIB
from tests.support.rigs.memory_machine import FOREVER, Job, Machine, OutOfMemory, jobs


def have_started(tasks):
    return lambda: all(job.started_at for job in tasks)


@pytest.mark.parametrize("keeps_blocks", [False, True])
@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("after_s", [0, 0.8])
def test_a_backlog_uses_most_of_the_memory_and_no_more(after_s, workers, keeps_blocks):
    machine = Machine(432 + 40 * workers, workers, keeps_blocks=keeps_blocks)
    for _ in range(2):
        assert machine.run(jobs(120, "upload", 30, after_s=after_s)) < 120 / 7
        machine.run(jobs(1, "idle", duration_s=30))


@pytest.mark.parametrize("seed", [*range(10), 50, 91])
def test_random_mixtures_of_kinds_stay_within_the_limit(seed):
    lots = random.Random(seed)
    tasks = []
    for kind in range(lots.randint(2, 5)):
        size, duration_s = lots.choice([0.05, 2, 10, 30, 60]), lots.uniform(0.2, 3)
        after_s = lots.choice([0, duration_s / 2])
        for _ in range(50):
            tasks.append(Job(str(kind), size * lots.uniform(0.7, 1.3), duration_s, after_s))
    lots.shuffle(tasks)
    assert Machine(512, lots.randint(1, 3)).run(tasks) < sum(job.duration_s for job in tasks) / 2


def test_large_tasks_that_end_together_with_small_ones_are_not_taken_for_their_average():
    machine, lots = Machine(2048, workers=1), random.Random(1)
    machine.run([Job("mail", 100 if lots.random() < 0.1 else 1) for _ in range(600)])
    assert machine.workers[0].needs.of("mail").size > 30 * MIB  # the average is 11


def test_one_small_task_does_not_let_a_crowd_of_large_ones_start():
    machine = Machine(512)
    machine.run(jobs(1, "upload", duration_s=0.05))
    machine.run(jobs(100, "upload", 25, after_s=0.5))
    assert machine.most["upload"] < 18


def test_a_known_kind_keeps_its_reservation_through_a_long_wait():
    machine = Machine(512)
    machine.run(jobs(1, "report", 60, duration_s=40, after_s=35))
    machine.run(jobs(20, "report", 60, duration_s=40, after_s=35))
    assert 4 <= machine.most["report"] <= 7


@pytest.mark.parametrize("limit", [512, 290], ids=["small application", "large application"])
def test_small_tasks_fill_all_slots_within_a_few_rounds(limit):
    machine = Machine(limit)
    assert machine.run(jobs(1000, "ping")) < 1000 / 128 + 6
    assert machine.most["ping"] == 128


def test_small_tasks_that_never_end_all_start():
    listeners = jobs(64, "listen", duration_s=FOREVER)
    assert Machine(512).run(listeners, until=have_started(listeners)) < 25


def test_a_cache_that_the_first_task_loads_is_not_counted_for_every_task():
    machine = Machine(512)
    assert machine.run(jobs(600, "predict", cache=110)) < 12
    assert machine.most["predict"] > 64


def test_a_cache_that_leaves_less_than_its_own_size_free_lets_tasks_run_together():
    machine = Machine(200, workers=1)
    machine.run(jobs(200, "predict", cache=110))
    assert machine.most["predict"] == 64


def load_later(machine, *, earlier=1, model=0, buffer=0):
    """In each worker, a lone task that is not the first loads a model, or adds a buffer to a pool."""
    for worker in machine.workers:
        machine.workers = [worker, *(other for other in machine.workers if other is not worker)]
        machine.run(jobs(earlier, "predict"))
        machine.run(loading := jobs(1, "predict", buffer=buffer), until=have_started(loading))
        worker.caches["predict"] = model
        machine.run(until=lambda task=loading[0]: task.ended_at)


@pytest.mark.parametrize("earlier", [1, 2], ids=["after a lone task", "after two together"])
@pytest.mark.parametrize(("limit", "workers", "model"), [(1024, 2, 300), (512, 1, 220)])
def test_a_model_that_a_later_task_loads_is_not_counted_for_every_task(limit, workers, model, earlier):
    load_later(machine := Machine(limit, workers), earlier=earlier, model=model)
    assert machine.run(jobs(600, "predict")) < 20
    assert machine.most["predict"] >= 64


@pytest.mark.parametrize("share", [0.12, 0.2, 0.3, 0.33, 0.4])
@pytest.mark.parametrize(("limit", "workers"), [(512, 1), (512, 2), (1024, 2), (2048, 2)])
def test_a_pool_whose_buffer_looks_like_a_model_stays_within_the_limit(limit, workers, share):
    load_later(machine := Machine(limit, workers), buffer=(buffer := share * limit))
    machine.run([Job("predict", buffer=buffer, duration_s=0.3 + number % 3 / 10) for number in range(60)])
    assert machine.free >= 0


def test_blocks_that_the_allocator_keeps_are_not_tried_as_a_model():
    machine = Machine(512, workers=1, keeps_blocks=True)
    machine.run(jobs(1, "render"))
    machine.run(jobs(1, "render", 220))
    machine.run(jobs(6, "render", 220))
    assert machine.most["render"] == 1


@pytest.mark.parametrize("lone_tasks", [1, 2])
@pytest.mark.parametrize("buffer", [100, 150])
def test_the_buffers_of_an_applications_pool_still_count_for_every_task(buffer, lone_tasks):
    machine = Machine(512, workers=1)
    machine.run(jobs(1, "render"))
    for _ in range(lone_tasks):
        machine.run(jobs(1, "render", buffer=buffer))
    machine.run([Job("render", buffer=buffer, duration_s=0.3 + number % 3 / 10) for number in range(30)])
    assert machine.most["render"] >= 2


def test_a_tiny_kind_is_not_held_back_even_if_nothing_is_free():
    machine = Machine(512, workers=1)
    machine.run(jobs(500, "ping", 0.02))
    needs, budget = machine.workers[0].needs, machine.workers[0].budget
    budget.update(0, [], machine.now)
    assert all(budget.start(0, needs.of("ping"), machine.now) for _ in range(64))
    needs.of("ping").peak = 0.26 * MIB
    assert not budget.admits(needs.of("ping"), machine.now)


def test_a_new_kind_starts_beside_the_guesses_for_running_tasks():
    machine = Machine(512)
    machine.run(listeners := jobs(64, "listen", duration_s=FOREVER), until=lambda: listeners[2].started_at)
    assert machine.run(jobs(1, "convert", 170, duration_s=0.1)) < 1


def test_a_kind_that_needs_more_than_is_ever_spare_runs_one_task_after_another():
    machine = Machine(512)
    machine.run(listeners := jobs(2, "listen", duration_s=FOREVER), until=have_started(listeners))
    assert machine.run(jobs(5, "convert", 400)) < 6.5
    assert machine.most["convert"] == 1


def test_a_backlog_of_medium_tasks_makes_room_for_a_large_one():
    machine = Machine(512)
    machine.run(jobs(1, "convert", 250))
    uploads = [Job("upload", 30, 1 + number % 7 / 10) for number in range(500)]
    machine.run(uploads, until=lambda: uploads[50].started_at)
    assert machine.run(jobs(1, "convert", 250)) < 4


def test_a_first_task_starts_even_if_the_others_never_make_room():
    machine = Machine(512)
    machine.run(jobs(1, "child", 300))
    machine.run(parents := jobs(1, "parent", 200, FOREVER), until=have_started(parents))
    machine.run(jobs(1, "idle"))
    assert CLAIM_TIMEOUT_S <= machine.run(jobs(1, "child", 10, duration_s=0.1)) < CLAIM_TIMEOUT_S + 1


def test_known_kinds_that_do_not_fit_together_wait_for_each_other():
    machine, kinds = Machine(512), [f"nightly {number}" for number in range(8)]
    for kind in kinds:
        machine.run(jobs(1, kind, 80, duration_s=15))
    assert machine.run([Job(kind, 80, duration_s=15) for kind in kinds]) < 50


def test_many_new_kinds_start_one_after_another():
    Machine(512, workers=1).run([Job(f"report {number}", 90, duration_s=3) for number in range(12)])


def test_a_guess_does_not_fade_while_the_tasks_grow():
    Machine(512).run(jobs(20, "crawl", 90, duration_s=20, grows=True))


def test_what_a_kind_has_leaked_is_forgotten():
    machine = Machine(512, workers=1)
    machine.run(jobs(1, "leaks"))
    machine.workers[0].caches["leaks"] = 0
    machine.run(leaking := jobs(1, "leaks"), until=have_started(leaking))
    machine.workers[0].caches["leaks"] = 300
    machine.run(jobs(1, "idle", duration_s=120))
    machine.run(jobs(300, "leaks"))
    assert machine.most["leaks"] == 64


def test_one_large_task_is_not_passed_on_from_worker_to_worker():
    machine = Machine(512, workers=1)
    machine.run(jobs(1, "mail", 200))
    for _ in range(2):
        machine.workers = [machine.new_worker()]
        machine.run(jobs(30, "mail"))
    assert machine.new_worker().needs.of("mail").size < 5 * MIB


def test_a_light_kind_is_not_held_back_by_a_heavy_one():
    machine = Machine(512)
    machine.run(jobs(1000, "ping", 0.02))
    machine.run(uploads := jobs(500, "upload", 30), until=lambda: uploads[50].started_at)
    assert machine.run(jobs(100, "ping", 0.02)) < 1.2


def test_an_exempt_kind_is_never_held_back_and_its_guess_holds_back_no_other():
    machine = Machine(512, exempt={"limited"})
    tasks = [*jobs(20, "limited"), *jobs(3, "other")]
    assert machine.run(tasks, until=have_started(tasks)) < 0.2


def test_on_a_large_host_a_new_kind_is_not_delayed():
    tasks = jobs(128, "upload", 30)
    assert Machine(24_000).run(tasks, until=have_started(tasks)) < 0.2


def test_the_next_worker_begins_with_what_its_predecessor_has_learnt():
    machine = Machine(1024, workers=1)
    machine.run(jobs(3, "convert", 300))
    machine.workers = [machine.new_worker()]
    machine.most.clear()
    machine.run(jobs(10, "convert", 300, after_s=0.5))
    assert machine.most["convert"] == 2


@pytest.mark.parametrize("after_s", [20, 40])
def test_a_kind_that_allocates_very_late_causes_only_one_kill(after_s):
    machine, tasks = Machine(512), jobs(60, "late", 60, duration_s=after_s + 2, after_s=after_s)
    with pytest.raises(OutOfMemory):
        machine.run(tasks)
    machine.restart_after_kill()
    machine.most.clear()
    machine.run(until=lambda: tasks[20].ended_at)
    assert machine.most["late"] >= 4


def test_a_light_kind_that_turns_heavy_causes_only_one_kill():
    machine = Machine(512)
    machine.run(jobs(500, "upload"))
    with pytest.raises(OutOfMemory):
        machine.run(tasks := jobs(150, "upload", 30))
    machine.restart_after_kill()
    assert machine.run(until=lambda: all(job.ended_at for job in tasks)) < 30


def test_a_kill_for_another_reason_only_makes_the_running_kinds_unknown():
    machine = Machine(24_000, workers=1)
    machine.run(jobs(500, "ping"))
    needs = machine.new_worker().needs
    assert needs.of("ping").size < MIB
    needs.distrust(Reservation(kinds={needs.of("ping").key: 5}), for_memory=False, free=20_000 * MIB)
    assert needs.of("ping").size == 100 * MIB
