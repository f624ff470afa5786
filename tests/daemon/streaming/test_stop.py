"""A stopped answer stays readable, says that it was stopped, and is deleted when its retention ends."""

import asyncio
import threading
from contextlib import ExitStack
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from chronosd import (
    Chain,
    RetryIn,
    SkipRetry,
    State,
    SubtaskFailed,
    TaskFailed,
    TaskRemoved,
    Worker,
    current_task,
    handler,
)
from chronosd.broker.tasks import maintenance
from chronosd.testing import RecordingClient
from tests.support.interfaces.browser import LIMIT_MS, expect
from tests.support.waiting import LONG_S, wait_until

CANCELLED = 'event: end\ndata: "cancelled"\n\n'
ARCHIVED = 'event: end\ndata: "archived"\n\n'


@handler("stop:runs")
async def runs():
    yield "Hello"
    await asyncio.Event().wait()


@handler("stop:retries")
async def retries():
    yield "Hello"
    raise RetryIn("1h", charge=False)


@handler("stop:fails")
async def fails():
    yield "Hello"
    raise SkipRetry("cancelled")


@handler("stop:sleeps")
async def sleeps():
    yield "Hello"
    await current_task().sleep("nap", "1h")


async def undo(error):
    if error:
        raise SkipRetry(error)


@handler("stop:cleans_up")
async def cleans_up(error: str = ""):
    task = current_task()
    task.emit("Hello")
    try:
        await task.sleep("nap", "1h")
    except asyncio.CancelledError:
        await task.step("undo", undo, error)
        raise


@handler("stop:streams_in_step")
async def streams_in_step():
    async def talk():
        task.emit("Hello")
        await asyncio.Event().wait()

    task = current_task()
    try:
        await task.step("talk", talk)
    except asyncio.CancelledError:
        await task.step("undo", undo, "")
        raise


@handler("stop:parent")
def parent(kind: str):
    task = current_task()
    try:
        task.run("child", Chain().then(kind, key="child"))
    except SubtaskFailed as error:
        task.step("note", str)
        task.sleep("replay", 0.01)
        return error.is_cancelled


HANDLERS = [runs, retries, fails, sleeps, cleans_up, streams_in_step, parent]


@pytest.fixture
def worker(redis_url, namespace):
    with Worker(HANDLERS, redis=redis_url, namespace=namespace, shutdown_timeout="1s") as worker:
        yield worker


def stop(client, task_id, state):
    """Cancels a task once it has its first piece and this state."""
    assert next(iter(client.stream(task_id, timeout=LONG_S))) == "Hello"
    wait_until(lambda: client.status(task_id).state is state)
    client.cancel(task_id)


def failure(client, task_id):
    with pytest.raises(TaskFailed) as raised:
        client.result(task_id, timeout=LONG_S)
    return raised.value


def end_retentions(client, redis):
    """Lets the janitor pass after all retentions. Returns for how many seconds each task was listed."""
    queue = client.core.namespace.queue("default")
    listed = redis.zrange(queue.expiring, 0, -1, withscores=True)
    for member, _ in listed:
        redis.zadd(queue.expiring, {member: 0})
    client.core.dispatcher.runner.run(maintenance.trim(queue, State.ARCHIVED, None, 0))
    return [round(ends_at - float(member.split()[0])) for member, ends_at in listed]


@pytest.mark.parametrize(
    ("kind", "state", "is_deleted"),
    [
        ("stop:runs", State.ACTIVE, True),
        ("stop:retries", State.RETRY, True),
        ("stop:cleans_up", State.RETRY, True),
        ("stop:streams_in_step", State.ACTIVE, True),
        ("stop:sleeps", State.RETRY, False),
    ],
)
def test_a_stopped_answer_stays_for_its_retention_or_until_it_is_resumed(
    worker, client, redis, kind, state, is_deleted
):
    task = client.enqueue(kind, retention="5m")
    stop(client, task.id, state)
    assert failure(client, task.id).is_cancelled
    *_, piece, end = client.stream(task).sse()
    assert piece.endswith('data: "Hello"\n\n')
    assert end == CANCELLED
    assert end_retentions(client, redis) == [300] * is_deleted
    assert client.status(task).state is (None if is_deleted else State.ARCHIVED)


def test_a_failure_is_no_cancellation_whatever_its_text(worker, client, redis):
    failed = client.enqueue("stop:fails", retention="5m")
    unclean = client.enqueue("stop:cleans_up", {"error": "cancelled"}, retention="5m")
    stop(client, unclean.id, State.RETRY)
    for task in (failed, unclean):
        assert not failure(client, task.id).is_cancelled
        assert [*client.stream(task).sse()][-1] == ARCHIVED
    assert end_retentions(client, redis) == []


@pytest.mark.parametrize(("kind", "state"), [("stop:runs", State.ACTIVE), ("stop:retries", State.RETRY)])
def test_a_stopped_answer_with_discard_ends_as_cancelled(worker, client, kind, state):
    task = client.enqueue(kind, discard=True)
    stop(client, task.id, state)
    assert type(failure(client, task.id)) is TaskRemoved
    assert [*client.stream(task).sse()][-1] == CANCELLED


@pytest.mark.parametrize("discard", [False, True])
def test_a_workflow_tells_a_cancellation_from_a_failure(worker, client, redis, discard):
    stopped, failed = (
        client.enqueue_chain(Chain().then(kind, discard=discard, retention="5m"))
        for kind in ("stop:runs", "stop:fails")
    )
    stop(client, f"{stopped.id}:0", State.ACTIVE)
    assert failure(client, stopped.id).is_cancelled
    assert not failure(client, failed.id).is_cancelled
    assert end_retentions(client, redis) == []


def test_the_reader_of_a_later_task_learns_that_its_chain_was_stopped(worker, client):
    stopped, failed = (
        client.enqueue_chain(Chain().then(kind).then("stop:runs")) for kind in ("stop:runs", "stop:fails")
    )
    stop(client, f"{stopped.id}:0", State.ACTIVE)
    assert [*client.stream(f"{stopped.id}:1", timeout=LONG_S).sse()][-1] == CANCELLED
    assert [*client.stream(f"{failed.id}:1", timeout=LONG_S).sse()][-1] == ARCHIVED


def test_a_parent_tells_a_cancelled_child_from_a_failed_one_also_in_a_replay(worker, client):
    failed = client.enqueue("stop:parent", {"kind": "stop:fails"}, retention="5m")
    assert client.result(failed, timeout=LONG_S) is False
    stopped = client.enqueue("stop:parent", {"kind": "stop:runs"}, retention="5m")
    (child,) = wait_until(lambda: [task.id for task in client.unfinished(key="child")])
    stop(client, child, State.ACTIVE)
    assert client.result(stopped, timeout=LONG_S) is True


@pytest.mark.parametrize("function", [retries, cleans_up, sleeps], ids=["retries", "cleans_up", "sleeps"])
def test_an_inline_client_keeps_a_stopped_answer(function):
    with RecordingClient(inline=True) as client:
        task = client.enqueue(function.bind())
        client.cancel(task)
        assert failure(client, task.id).is_cancelled
        *_, piece, end = client.stream(task).sse()
    assert piece.endswith('data: "Hello"\n\n')
    assert end == CANCELLED


def test_an_inline_client_tells_a_failure_from_a_cancellation():
    with RecordingClient(inline=True, raise_errors=False) as client:
        assert not failure(client, client.enqueue(fails.bind()).id).is_cancelled
        discarded = client.enqueue(retries.bind(), discard=True)
        client.cancel(discarded)
        assert type(failure(client, discarded.id)) is TaskRemoved


PAGE = b"""<!doctype html><link rel="icon" href="data:,"><pre></pre><p></p><button>Stop</button>
<script>
  const events = new EventSource("/events"), find = name => document.querySelector(name)
  events.onmessage = ({data}) => find("pre").append(JSON.parse(data))
  events.addEventListener("end", ({data}) => { events.close(); find("p").append(JSON.parse(data)) })
  find("button").onclick = () => fetch("/stop", {method: "POST"})
</script>"""


@pytest.mark.browser
@pytest.mark.slow(in_gate=True)
def test_a_browser_stops_an_answer_and_shows_it_again_after_a_reload(worker, client, chromium):
    class Views(BaseHTTPRequestHandler):
        def do_GET(self):
            is_events = self.path == "/events"
            self.begin("text/event-stream" if is_events else "text/html")
            for part in map(str.encode, client.stream(task, timeout=LONG_S).sse()) if is_events else [PAGE]:
                self.wfile.write(part)

        def do_POST(self):
            client.cancel(task)
            self.begin("text/plain")

        def begin(self, content_type):
            self.send_response(200)
            self.send_header("Content-Type", content_type)
            self.end_headers()

    task = client.enqueue("stop:retries")
    wait_until(lambda: client.status(task).state is State.RETRY)
    with ThreadingHTTPServer(("127.0.0.1", 0), Views) as server, ExitStack() as stack:
        serving = threading.Thread(target=server.serve_forever, args=(0.05,))
        serving.start()
        stack.callback(serving.join)
        stack.callback(server.shutdown)
        page = stack.enter_context(chromium.new_context()).new_page()
        page.goto(f"http://127.0.0.1:{server.server_port}/", timeout=LIMIT_MS)
        expect(page.locator("pre")).to_have_text("Hello")
        page.click("button", timeout=LIMIT_MS)
        expect(page.locator("p")).to_have_text("cancelled")
        page.reload(timeout=LIMIT_MS)
        expect(page.locator("p")).to_have_text("cancelled")
        expect(page.locator("pre")).to_have_text("Hello")
