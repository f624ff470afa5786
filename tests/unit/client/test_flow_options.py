"""Key, priority, expiry and debounce: what a call accepts, and what a recording client keeps."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta

import pytest

from chronosd import Chain, Group, InvalidTask, Kind, State
from chronosd.testing import RecordingClient, Rejected, Succeeded

SOON = datetime.now(UTC) + timedelta(hours=1)


@dataclass
class Report:
    customer: str = "nobody"
    page: int = 0


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"key": ""}, "key: must not be empty"),
        ({"key": 1.5}, "key: must be a string"),
        ({"key": "a\x01b"}, "key: .* control characters"),
        ({"key": "€" * 400}, "key: must have at most 1024 bytes"),
        ({"key": lambda args: args["customer"]}, "key: its function raised KeyError"),
        ({"key": lambda args: 1.5}, "key: the result of its function: must be a string"),
        *(({"priority": one}, "priority: .* -100 to 100") for one in (101, -101, 1.5, "high", True)),
        ({"expires": 0}, "expires: must be longer than 0"),
        ({"expires": "-1m", "delay": "1m"}, "expires: must be later than delay"),
        ({"expires": "soon"}, "expires: must be a duration"),
        ({"expires": True}, "expires: must be a duration"),
        ({"expires": SOON.timestamp()}, "expires: .* pass a datetime"),
        ({"expires": datetime(2040, 1, 1)}, "expires: the datetime has no time zone"),
        ({"expires": "1m", "delay": "1m"}, "expires: must be later than delay"),
        ({"expires": SOON, "delay": "2h"}, "expires: must be later than delay"),
        ({"expires": "1m", "at": SOON}, "expires: must be later than at"),
        ({"expires": SOON, "at": SOON}, "expires: must be later than at"),
        ({"expires": "1m", "debounce": "1m"}, "expires: must be later than debounce"),
        ({"debounce": "-1s"}, "debounce: must not be negative"),
        ({"debounce": True}, "debounce: must be a duration"),
        ({"debounce": "5s", "unique": "1h"}, "debounce, unique: pass only one"),
        ({"debounce": "5s", "task_id": "a"}, "debounce, task_id: pass only one"),
        ({"debounce": 0, "delay": 0}, "debounce, delay: pass only one"),
        ({"debounce": "5s", "at": SOON}, "debounce, at: pass only one"),
        ({"debounce": "5s", "debounce_max": "4s"}, "debounce_max: must not be less than debounce"),
        ({"debounce": "5s", "debounce_key": ""}, "debounce_key: must not be empty"),
        ({"debounce_key": "a"}, "debounce_key: has no effect without debounce"),
        ({"debounce_max": "1m"}, "debounce_max: has no effect without debounce"),
    ],
)
def test_a_wrong_value_or_combination_is_refused_with_the_reason(options, said):
    client = RecordingClient()
    with pytest.raises(InvalidTask, match=f"^{said}"):
        client.enqueue("k", **options)
    with pytest.raises(InvalidTask, match=rf"^tasks\[1\]: {said}"):
        client.enqueue_many([("k", {}), ("k", {}, options)])
    assert client.enqueued == []


@pytest.mark.parametrize("name", ["debounce", "debounce_key", "debounce_max"])
def test_chains_and_groups_refuse_debouncing_also_from_a_kind(name):
    option = {name: "5s"}
    for add in (Chain().then, Group().add, Group().on_complete):
        for kind, options in (("k", option), (Kind("k", **option), {})):
            with pytest.raises(InvalidTask, match=f"{name}: not supported in a chain or group"):
                add(kind, **options)


def test_the_defaults_of_a_kind_can_be_overridden_and_switched_off():
    kind = Kind("k", key="a", priority=5, expires="1h", debounce="5s", debounce_key="d", debounce_max="1m")
    off = {"key": False, "priority": 0, "expires": False, "debounce": False}
    client = RecordingClient()
    client.enqueue(kind)
    client.enqueue(kind, key="b", priority=-1, expires="2h", debounce=0)
    client.enqueue(kind, delay="2h", **off)
    client.enqueue_chain(Chain().then(kind, **off))
    assert [(one.key, one.priority, one.expires, one.debounce, one.state) for one in client.enqueued] == [
        ("a", 5, "1h", "5s", State.SCHEDULED),
        ("b", -1, "2h", 0, State.PENDING),
        (None, 0, None, None, State.SCHEDULED),
        (None, 0, None, None, State.PENDING),
    ]


def test_the_function_of_a_key_gets_the_arguments_as_the_declared_type():
    kind = Kind("k", Report, key=lambda report: report.customer or None)
    client = RecordingClient()
    client.enqueue_many([(kind, Report("a")), (kind, {"customer": "b"}), (kind,), (kind, Report(""))])
    assert [one.key for one in client.enqueued] == ["a", "b", "nobody", None]


def test_a_recording_client_merges_debounced_calls_until_the_task_is_gone():
    kind = Kind("k", Report, debounce="5s", debounce_key=lambda report: report.customer)
    client = RecordingClient()
    first, other, last = (client.enqueue(kind, Report(name, page)) for page, name in enumerate("aba"))
    assert first == last != other
    assert [(one.args, one.calls) for one in client.enqueued] == [(Report("a", 2), 2), (Report("b", 1), 1)]
    client.cancel(first.id)
    assert client.enqueue(kind, Report("a")).id != first.id


def test_an_inline_task_has_its_key_and_does_not_run_once_it_has_expired():
    client = RecordingClient(inline=True, handlers={"k": lambda task: task.key})
    client.enqueue("k", key="a", expires=SOON)
    client.enqueue("k", expires=datetime(2020, 1, 1, tzinfo=UTC))
    assert [one.outcome for one in client.enqueued] == [Succeeded(b'"a"'), Rejected("expired")]


def test_a_call_may_be_overdue_but_not_every_call_of_a_kind():
    with pytest.raises(InvalidTask, match="expires: must not be negative"):
        RecordingClient().enqueue(Kind("k", expires=-1))
