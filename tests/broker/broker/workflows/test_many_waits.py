"""A parent with more than eight open waits wakes late for a child's success, and at once for all else."""

import asyncio

import pytest

from chronosd import Chain, State
from chronosd.broker import server
from chronosd.broker.tasks.steps import Wait
from chronosd.handlers.outcome import Sleeping
from chronosd.testing import RecordingClient
from tests.support.queues.sleepers import Gatherer
from tests.support.rigs.attempts import Attempts

in_either_queue = pytest.mark.parametrize("queue", ["default", "children"])


class Family:
    """A parent that has started its children, which a worker has fetched."""

    def __init__(self, flow, count, queue="default"):
        self.flow, self.queue, self.parent = flow, queue, Gatherer(flow)
        self.waits = self.parent.children(count, Chain().then("child", queue=queue))
        self.runs = flow.fetch(queue, count)

    def sleep(self, **others):
        (name, first), *rest = (self.waits | others).items()
        self.parent.sleep(Sleeping(name, 3600, first, dict(rest)))

    def succeed(self, count=1):
        for _ in range(count):
            self.flow.succeed(self.runs.pop(), b"1", self.queue)

    @property
    def wakes_in_s(self):
        """None if the parent is awake."""
        if self.parent.state_after_checks() is State.PENDING:
            return None
        return self.flow.redis.zscore(self.parent.queue.retry, self.parent.id) - self.flow.run(server.time())


@in_either_queue
@pytest.mark.parametrize(("children", "is_late"), [(8, False), (9, True), (40, True)])
def test_a_success_wakes_the_parent_within_a_second(flow, queue, children, is_late):
    family = Family(flow, children, queue)
    family.sleep()
    assert family.wakes_in_s > 3000
    family.succeed()
    assert family.wakes_in_s <= 1.001 if is_late else family.wakes_in_s is None


@in_either_queue
@pytest.mark.parametrize("before_the_sleep", [0, 3, 9])
def test_the_last_child_wakes_it_at_once(flow, queue, before_the_sleep):
    family = Family(flow, 9, queue)
    family.succeed(before_the_sleep)
    family.sleep(go=Wait())
    family.succeed(9 - before_the_sleep)
    assert family.wakes_in_s is None


def test_a_success_during_the_attempt_shortens_the_sleep(flow):
    family = Family(flow, 9)
    family.succeed()
    family.sleep()
    assert family.wakes_in_s <= 1.001


@in_either_queue
def test_a_failure_wakes_it_at_once(flow, queue):
    family = Family(flow, 9, queue)
    family.sleep()
    flow.bury(family.runs[0], queue)
    assert family.wakes_in_s is None


@pytest.mark.parametrize("is_early", [False, True])
def test_a_signal_wakes_it_at_once(flow, is_early):
    family = Family(flow, 9)
    family.succeed()
    steps = [lambda: family.sleep(go=Wait()), lambda: flow.client.signal(family.parent.id, "go")]
    for step in reversed(steps) if is_early else steps:
        step()
    assert family.wakes_in_s is None


def test_the_winner_of_a_race_wakes_it_at_once(flow):
    family = Family(flow, 9)
    family.sleep(**{name: wait._replace(race="fastest") for name, wait in family.waits.items()})
    family.succeed()
    assert family.wakes_in_s is None


def test_a_parent_that_wakes_late_counts_as_work_for_a_burst(flow):
    family = Family(flow, 20, "children")
    family.sleep()
    assert flow.run(server.backlog(family.parent.queue)) == 0
    family.succeed()
    family.parent.state_after_checks()
    assert flow.run(server.backlog(family.parent.queue)) == 1


def test_a_parent_that_is_still_starting_children_wakes_at_once():
    async def parent(task):
        await asyncio.gather(*(task.run(f"child {number}", Chain().then("child")) for number in range(9)))

    with RecordingClient() as client:
        attempts = Attempts(parent, client=client)
        assert [attempts.one().fields.get("awaits_left") for _ in range(2)] == [None, b"9"]
