"""Where the headers of an enqueue call come from, and which are refused."""

import json

import pytest

from chronosd import Chain, InvalidTask, handler, headers
from chronosd.client.outbox.encoding import draft_outbox_task
from chronosd.testing import RecordingClient, Succeeded, run


@handler
def child():
    return headers.current()


@handler
def parent():
    child.using(headers={"own": "1"}).enqueue()
    child.enqueue()


@pytest.fixture
def hooked():
    values = {}
    hook = headers.on_enqueue(lambda: values)
    yield values
    headers.remove_hook(hook)


def test_the_call_overrides_the_block_which_overrides_hooks(hooked):
    hooked.update(dict.fromkeys("abcde", "hook"))
    client = RecordingClient()
    with headers.use({"b": "block"}), headers.use({"c": "block"}):
        client.enqueue(child.using(headers={"c": "using"}).bind(), headers={"d": "call", "e": None})
    client.enqueue_many([child.bind()])
    assert [one.headers for one in client.enqueued] == [
        {"a": "hook", "b": "block", "c": "using", "d": "call"},
        hooked,
    ]


def test_tasks_enqueued_by_a_handler_inherit_what_a_hook_leaves_unset(hooked):
    hooked["tenant"] = None
    client = RecordingClient(inline=True)
    client.enqueue_chain(Chain().then(parent.bind()).then(child.bind()), headers={"tenant": "a"})
    seen = [json.loads(one.outcome.result) for one in client.enqueued[1:]]
    assert seen == [{"tenant": "a", "own": "1"}, {"tenant": "a"}, {"tenant": "a"}]
    assert headers.current() == {}


def test_run_takes_headers():
    assert run(child.bind(), headers={"a": "b"}) == Succeeded(b'{"a":"b"}')


def test_hooks_run_at_enqueue_and_not_when_a_task_is_declared_or_bound(hooked):
    hooked["tenant"] = 7
    chain = Chain().then(handler("headers:declared")(lambda: None).using(delay=1).bind())
    with pytest.raises(InvalidTask, match="headers from <lambda>: 'tenant' must be a string"):
        RecordingClient().enqueue_chain(chain)


@pytest.mark.parametrize(
    "wrong", ["a=b", [], {"": "b"}, {1: "b"}, {"a": 1}, {"a": "\udc80"}, {"a": "é" * 2048}]
)
def test_invalid_headers_are_refused(wrong):
    with pytest.raises(InvalidTask, match=r"^headers: "):
        RecordingClient().enqueue("any", headers=wrong)


@pytest.mark.parametrize("stored", [b"\n{", b"\n[]", b'\n{"a":1}', b"\xff\n\xff"])
def test_invalid_stored_headers_are_ignored(stored):
    assert headers.detach(stored) == ("", {})


def test_an_outbox_row_has_only_options_that_released_relays_accept():
    drafter = RecordingClient(declarations=False).core.drafter
    task = draft_outbox_task(drafter, "any", {}, {"headers": {"a": "b"}, "delay": 5})
    assert json.loads(task.row.options).keys() == {"namespace", "queue", "max_retry", "at", "trace"}
