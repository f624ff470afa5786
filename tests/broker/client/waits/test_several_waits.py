"""A task with several open waits wakes at any of their events, and takes only signals that it can use."""

import random
from types import SimpleNamespace

import pytest

from chronosd import Signal, SignalTooLate, State, Task
from chronosd.broker import server
from chronosd.broker.keys import Field
from chronosd.broker.tasks.steps import Wait
from chronosd.broker.workflows.waiting import drop_signal
from chronosd.handlers.outcome import Sleeping
from chronosd.testing import RecordingClient
from tests.support.queues.sleepers import fields_of


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("event", [0, 1, 2, "approve", "reject"])
def test_any_event_wakes_the_task(flow, parent, event, is_early):
    waits = parent.children(3) | {"approve": Wait(), "reject": Wait()}
    if not is_early:
        parent.sleep_in(waits)
        assert parent.state_after_checks() is State.RETRY
    if isinstance(event, str):
        flow.client.signal(parent.id, event)
    else:
        flow.succeed(flow.fetch("children", 3)[event], b"7", "children")
    if is_early:
        assert parent.state_after_checks() is State.ACTIVE
        parent.sleep_in(waits)
    assert parent.state_after_checks() is State.PENDING
    flow.take(parent.id)
    assert (parent.field(Field.AWAITS), parent.field(Field.AWAITS_ANY)) == (None, None)


@pytest.mark.parametrize("name", ["rej", "rejected", "ject"])
def test_a_signal_with_a_similar_name_does_not_wake_the_task(flow, parent, name):
    parent.sleep_in({"approve": Wait(), "reject": Wait()})
    flow.client.signal(parent.id, name)
    assert flow.state(parent.id) is State.RETRY


def test_the_list_of_events_counts_only_while_awaits_is_set(flow, parent):
    """An earlier version deletes only ``awaits`` when it wakes a task."""
    flow.redis.hset(parent.queue.task(parent.id), Field.AWAITS_ANY, "signal:a\nsignal:b\n")
    parent.sleep(Sleeping("nap", 3600))
    flow.client.signal(parent.id, "b")
    assert flow.state(parent.id) is State.RETRY


def test_the_last_of_a_thousand_events_wakes_the_task(flow, parent):
    parent.sleep_in({str(i): Wait() for i in range(1000)})
    flow.client.signal(parent.id, "999")
    assert flow.state(parent.id) is State.PENDING


def test_a_dropped_signal_makes_room_for_another_value(flow, parent):
    flow.client.signal(parent.id, "other", 1)
    size = parent.field(Field.SIGNALS)
    flow.client.signal(parent.id, "go", "wrong")
    for _ in range(2):
        flow.run(drop_signal(parent.queue, parent.id, "go", b'"wrong"'))
        assert parent.field(Field.SIGNALS) == size
    assert flow.client.signal(parent.id, "go", 7)
    flow.run(drop_signal(parent.queue, parent.id, "go", b'"wrong"'))
    assert parent.attempt(lambda task: task.wait_for("go", timeout=None)) == 7


def test_a_signal_after_the_timeout_is_late_before_the_task_has_woken(flow, parent):
    now = flow.run(server.time())
    in_time = Wait(until=now + 3600, error='expected int, got {"until":1}')
    parent.sleep_in({"late": Wait(until=now - 0.001), "in time": in_time, "endless": Wait()})
    with pytest.raises(SignalTooLate, match="timed out"):
        flow.client.signal(parent.id, "late")
    assert (parent.field("signal:late"), flow.state(parent.id)) == (None, State.RETRY)
    assert flow.client.signal(parent.id, "in time")
    assert flow.client.signal(parent.id, "endless")


def reminds(task):
    return task.wait_for("approval", timeout=0) or task.wait_for(
        "again", signal="approval", timeout="1h", type=int
    )


def races(task):
    return task.wait_for("approval", timeout=0) or task.first("again", {"yes": Signal("approval", int)})[1]


@pytest.mark.parametrize("program", [reminds, races])
@pytest.mark.parametrize("is_awake", [False, True])
@pytest.mark.parametrize("wrong_values", [0, 2])
def test_a_later_wait_gets_the_signal_for_which_the_first_has_timed_out(
    flow, parent, program, is_awake, wrong_values
):
    for _ in range(wrong_values):
        parent.sleep(parent.attempt(program))
        assert flow.client.signal(parent.id, "approval", "wrong")
        parent.run = flow.take(parent.id)
    parent.sleep(parent.attempt(program))
    if is_awake:
        flow.redis.hdel(parent.queue.task(parent.id), Field.AWAITS, Field.AWAITS_ANY)
    assert [flow.client.signal(parent.id, "approval", value) for value in (7, 8)] == [True, False]
    assert flow.state(parent.id) is (State.RETRY if is_awake else State.PENDING)
    assert parent.attempt(program) == 7


@pytest.mark.parametrize("later", [Wait(signal="approval", until=1.0), Wait(signal="other")])
def test_a_signal_is_late_if_no_later_wait_for_it_is_open(flow, parent, later):
    parent.sleep_in({"approval": Wait(until=1.0), "again": later})
    with pytest.raises(SignalTooLate, match="timed out"):
        flow.client.signal(parent.id, "approval")


def test_a_recording_client_gives_a_signal_to_a_later_wait():
    client = RecordingClient()
    client.enqueue("parent")
    [record], waits = client.enqueued, client.core.waits
    later = {"approval": Wait(until=1.0), "again": Wait(signal="approval", position=2)}
    waits.put_to_sleep(record, SimpleNamespace(delay_s=3600, wait=Wait(), fields=fields_of(later)))
    assert [client.signal(record.id, "approval", value) for value in (7, 8)] == [True, False]
    assert (Field.AWAITS in record._fields, record.signals) == (False, {"approval #2": 7})


def test_a_recording_client_treats_signals_as_redis_does():
    client = RecordingClient()
    client.enqueue("parent")
    [record], waits = client.enqueued, client.core.waits
    fields = fields_of({"late": Wait(until=1.0), "go": Wait()})
    waits.put_to_sleep(record, SimpleNamespace(delay_s=3600, wait=Wait(), fields=fields))
    with pytest.raises(SignalTooLate, match="timed out"):
        client.signal(record.id, "late")
    client.signal(record.id, "go", "wrong")
    assert Field.AWAITS not in record._fields
    waits.put_to_sleep(record, SimpleNamespace(delay_s=3600, wait=Wait(), fields=fields))
    assert waits.take_woken() == [record], "the signal has arrived during the attempt"
    client.core.drive(waits.drop_signal(Task(record.id, "parent", "default", None), "go", b'"wrong"', 1))
    waits.put_to_sleep(record, SimpleNamespace(delay_s=3600, wait=Wait(), fields=fields_of({"go": Wait()})))
    assert (waits.take_woken(), record.signals) == ([], {})
    assert Field.AWAITS_ANY not in record._fields
    assert client.signal(record.id, "go", 7)


@pytest.mark.parametrize("seed", range(10))
def test_redis_and_a_recording_client_agree_on_random_operations_on_a_signal(flow, seed):
    def replies(client):
        chance, core = random.Random(seed), client.core
        task = Task(client.enqueue("parent").id, "parent", "default", None)
        for number in range(40):
            position = chance.randint(1, 1 + number // 8)
            match chance.choice(["send", "append", "append", "read", "time out", "drop"]):
                case "send" | "append" as verb:
                    yield core.drive(
                        core.waits.send_signal(task.id, None, "s", b"%d" % number, verb == "append")
                    )
                case "time out":
                    yield core.drive(core.waits.read_signal(task, "s", is_last=True))
                case verb:
                    value = core.drive(core.waits.read_next_signal(task, "s", position))
                    yield value.position, value.raw, bool(value.arrived_at)
                    if verb == "drop" and value.raw:
                        core.drive(core.waits.drop_signal(task, "s", value.raw, value.position))

    assert [*replies(flow.client)] == [*replies(RecordingClient())]
