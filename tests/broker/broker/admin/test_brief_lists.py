"""Listings of tasks with long messages: they show the same facts, and transfer only a small part."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from chronosd import Inspector
from chronosd.broker.admin import inspect
from chronosd.broker.commands import Operation
from chronosd.cli.task.command import ls
from chronosd.task import State
from tests.support.interfaces.views import get, visitor
from tests.support.queues.bench import Bench
from tests.support.queues.task_states import every_state, put_in

LONG = b'{"to":"m\xc3\xa4ra","text":"%s","last":"needle"}' % ("ä".encode() * 100_000)


def with_bytes_received(bench: Bench, steps: Operation[inspect.TaskPage]) -> tuple[inspect.TaskPage, int]:
    received = 0

    def watched() -> Operation[inspect.TaskPage]:
        nonlocal received
        replies = None
        while True:
            try:
                replies = yield steps.send(replies)
            except StopIteration as end:
                return end.value
            received += len(repr(replies))

    return bench.runner.drive(watched()), received


@every_state
def test_a_brief_listing_has_all_facts_but_the_rest_of_long_arguments(bench: Bench, state: State) -> None:
    put_in(bench, state, "long", payload=LONG, retried=2, max_retry=7, last_err='no,"chain":1')
    put_in(bench, state, "short", payload=b'{"a":1}')
    page, received = with_bytes_received(bench, inspect.list_tasks(bench.queue, state, brief=True))
    long, short = page.tasks
    assert (long.kind, long.retried, long.max_retry, long.problem) == ("mail:send", 2, 7, "")
    assert long.last_err == 'no,"chain":1'
    assert (long.args, long.size > len(LONG)) == (None, True)
    assert long.args_text.startswith('{"to":"mära","text":"äää')
    assert long.args_text.endswith("ä…")
    assert (short.args, short.args_start, short.args_text) == ({"a": 1}, "", '{"a":1}')
    assert received < 10_000
    whole = bench.runner.drive(inspect.list_tasks(bench.queue, state)).tasks[0]
    assert (whole.args, whole.args_start) == (json.loads(LONG), "")


@pytest.mark.parametrize(
    ("workflow", "in_workflow"),
    [
        ({"chain": [{"kind": "next", "payload": "e30K" * 100_000}], "chain_id": "c"}, True),
        ({"group_id": "g", "group_callback": {"kind": "cb", "payload": "e30K" * 100_000}}, True),
        ({"chain_id": "c", "chain_index": 1, "prev_result": "e30K" * 100_000}, False),
    ],
    ids=["chain", "group", "last of a chain"],
)
def test_a_long_workflow_is_not_read_either(bench: Bench, workflow: dict, in_workflow: bool) -> None:
    put_in(bench, State.ARCHIVED, "a", payload=b"[1]", last_err="boom", workflow=workflow)
    page, received = with_bytes_received(bench, inspect.list_tasks(bench.queue, State.ARCHIVED, brief=True))
    assert [(one.args, one.last_err, one.in_workflow) for one in page.tasks] == [([1], "boom", in_workflow)]
    assert received < 50_000
    assert bench.run(inspect.show_task(bench.queue, "a")).in_workflow == in_workflow


@pytest.mark.parametrize(
    ("msg", "kind", "problem"),
    [
        (b"x" * 100_000, "", "undecodable message"),
        (b'{"kind":"k","max_retry":1,"payload":"%s"}' % (b"!" * 100_001), "", "undecodable message"),
        (b'{"kind": "k", "payload": "%s"}' % (b"ICAg" * 30_000 + b"e30="), "k", ""),
    ],
    ids=["no JSON", "no base64", "other spacing"],
)
def test_an_unusual_long_message_is_read_whole(bench: Bench, msg: bytes, kind: str, problem: str) -> None:
    put_in(bench, State.ARCHIVED, "a")
    bench.redis.hset(bench.queue.task("a"), "msg", msg)
    (task,) = bench.runner.drive(inspect.list_tasks(bench.queue, State.ARCHIVED, brief=True)).tasks
    assert (task.kind, task.problem.partition(":")[0]) == (kind, problem)


def test_a_text_is_found_in_the_part_that_is_not_shown(bench: Bench, inspector: Inspector) -> None:
    put_in(bench, State.ARCHIVED, "a", payload=LONG, last_err="boom")
    for text, count in (("needle", 1), ("boom", 1), ("null", 0)):
        found = inspector.search_tasks("q", "archived", text=text, within_s=60, brief=True)
        assert [(one.id, one.args) for one in found.tasks] == [("a", None)] * count


def test_the_console_and_the_command_line_list_briefly(bench: Bench, bench_url: str) -> None:
    put_in(bench, State.ACTIVE, "a", payload=LONG)
    bench.redis.sadd(bench.namespace.queues, "q")
    browser = visitor(bench_url, bench.namespace.prefix)

    async def visit() -> list[str]:
        return [(await get(browser, path)).text for path in ("/queues/q", "/find?q=needle")]

    assert all("mära" in page and len(page) < 20_000 for page in asyncio.run(visit()))
    words = ["q", "active", "--redis", bench_url, "--namespace", bench.namespace.prefix]
    assert '{"to":"mära"' in CliRunner().invoke(ls, words).stdout
    (whole,) = json.loads(CliRunner().invoke(ls, [*words, "--json"]).stdout)
    (brief,) = json.loads(CliRunner().invoke(ls, [*words, "--json", "--brief"]).stdout)
    assert (whole["args"], brief["args"]) == (json.loads(LONG), None)
    assert brief["args_start"].startswith('{"to":"mära"')
