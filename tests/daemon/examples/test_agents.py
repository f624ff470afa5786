"""The agent of the page "agents" and of ``handlers_example/answers.py``, with the real SDK and a mock."""

import ast
import asyncio
import importlib
import os
import signal
import sys

import pytest
import yaml

from chronosd import State, TaskFailed, Worker, connect, current_task, handler
from chronosd.testing import AsyncRecordingClient, Clock, RecordingClient, run_async
from tests.support.daemons.daemon import ROOT
from tests.support.manual.documents import DOCUMENTS, blocks, execute, recipe
from tests.support.servers.model_provider import Refusal, Reply, model_provider, sdk
from tests.support.waiting import LONG_S, wait_until

TASKS = "\n".join(blocks("agents", "python")[:4])
(CONFIG,) = map(yaml.safe_load, blocks("agents", "yaml"))
SETTINGS = {
    "queues": CONFIG["queues"],
    "lifespan": "tests.support.servers.model_provider:sdk",
    "retry": {"base": "10ms", "cap": "10ms"},
    "startup_timeout": LONG_S,  # openai is slow to import
    "kill_grace": LONG_S,  # also limits the clean-up after a stop
}


@pytest.fixture
def answers(monkeypatch):
    """The example, also under the name that the page gives it."""
    module = importlib.import_module("handlers_example.answers")
    monkeypatch.setitem(sys.modules, "tasks", module)
    return module


@pytest.fixture
def provider(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)  # for chats.db
    with model_provider() as mock:
        monkeypatch.setenv("MODEL_PROVIDER", mock.url)
        yield mock


@pytest.fixture
def answer(answers, provider, client, redis_url, namespace):
    """The agent's function, with a worker that runs it."""
    functions = [answers.answer, answers.ticket]
    with connect(client), Worker(functions, redis=redis_url, namespace=namespace, **SETTINGS):
        yield answers.answer
        provider.release.set()


def output_of(task):
    pieces = []
    for piece in task.stream(on_restart=pieces.clear, timeout=LONG_S):
        pieces.append(piece)
    return pieces


def first_pieces(task, count):
    pieces = iter(task.stream(timeout=LONG_S))
    return [next(pieces) for _ in range(count)]


def contents(request):
    return [(message["role"], message.get("content")) for message in request["messages"]]


def wait_for_wait(client, task, name):
    wait_until(lambda: name in [wait.name for wait in client.status(task).waits], what=f"a wait at {name}")


def allow_one_call(client, tenant):
    client.limit_key("llm", tenant, rate_limit="1/d", burst=1)


def test_the_page_has_the_code_of_the_example_and_fewer_than_900_words():
    example = ast.parse((ROOT / "handlers_example/answers.py").read_text())
    for node in ast.walk(example):
        if isinstance(node, ast.Module | ast.FunctionDef | ast.AsyncFunctionDef) and ast.get_docstring(node):
            node.body = node.body[1:] or ast.parse("...").body
    assert ast.unparse(ast.parse(TASKS)) == ast.unparse(example)
    assert len(DOCUMENTS["agents"].split()) < 900


@pytest.mark.openai
def test_the_test_of_the_page_passes(answers):
    execute(recipe("agents", "python", "def test_"), names := {})
    names["test_a_refund_needs_an_approval"]()


@pytest.mark.openai
@pytest.mark.usefixtures("answers")
def test_the_lifespan_of_the_page_opens_the_sdk(provider, client, redis_url, namespace, monkeypatch):
    for name, value in {"OPENAI_BASE_URL": provider.url, "OPENAI_API_KEY": "mock", "no_proxy": "*"}.items():
        monkeypatch.setenv(name, value)

    @handler("address", retention="1h")
    async def address() -> str:
        return str(current_task().state.base_url)

    settings = {"redis": redis_url, "namespace": namespace, "lifespan": CONFIG["lifespan"]}
    with connect(client), Worker([address], **settings):
        assert address.enqueue().result(timeout=LONG_S) == f"{provider.url}/"


@pytest.mark.openai
@pytest.mark.parametrize("finish_reason", ["stop", "length"])
def test_words_arrive_while_the_model_answers(answer, provider, finish_reason):
    provider.script.append(Reply(("It ", "scatters."), finish_reason=finish_reason, hangs=True))
    task = answer.enqueue("acme", 1, "Why is the sky blue?")
    assert first_pieces(task, 2) == ["It ", "scatters."]
    provider.release.set()
    assert output_of(task) == ["It ", "scatters."]
    assert [*map(contents, provider.requests)] == [[("user", "Why is the sky blue?")]]


@pytest.mark.openai
def test_the_program_of_the_page_approves_one_refund_and_declines_another(answer, provider, capsys):
    provider.script += [Reply(("Well. ",), refunds=(7, 8)), Reply(("Done.",))]
    replies = {'Refund {"order": 7}? ': "yes", 'Refund {"order": 8}? ': "no"}
    execute(recipe("agents", "python", "input("), {"input": replies.pop})
    assert (capsys.readouterr().out, replies) == ("Well. Done.", {})
    _, (_, reply, *results) = (request["messages"] for request in provider.requests)
    assert [(call["id"], call["function"]) for call in reply["tool_calls"]] == [
        ("call_7", {"name": "refund", "arguments": '{"order": 7}'}),
        ("call_8", {"name": "refund", "arguments": '{"order": 8}'}),
    ]
    assert results == [
        {"role": "tool", "tool_call_id": "call_7", "content": "Refunded order 7."},
        {"role": "tool", "tool_call_id": "call_8", "content": "Not approved."},
    ]


@pytest.mark.openai
def test_a_retry_pays_again_and_repeats_neither_a_finished_call_nor_a_tool(answers, provider, monkeypatch):
    refunds, refund = [], answers.refund

    async def counted(*args):
        refunds.append(args)
        return await refund(*args)

    monkeypatch.setattr(answers, "refund", counted)
    provider.script += [Reply(refunds=(7,)), Refusal(500), Reply(("Done.",))]
    with open("chronos.yaml", "w") as file:
        yaml.safe_dump(SETTINGS | {"handlers": [answers.__name__]}, file)
    with (
        RecordingClient.from_config("chronos.yaml", inline=True) as client,
        connect(client),
        Clock(client) as clock,
    ):
        task = answers.answer.enqueue("acme", 1, "x" * 4000)
        client.signal(task.id, "tool:0:0", True)
        assert (len(provider.requests), client.status(task).state) == (2, State.RETRY)
        clock.advance("1s")
        assert output_of(task) == [{"approve": "tool:0:0", "arguments": '{"order": 7}'}, "Done."]
    assert refunds == [("acme", '{"order": 7}', f"{task.id}:tool:0:0")]
    tickets = [record for record in client.enqueued if record.queue == "llm"]
    assert [(ticket.key, ticket.priority) for ticket in tickets] == [("acme", 10)] * 3
    assert len(provider.requests) == 3
    assert all(2000 < ticket.cost < 2200 for ticket in tickets)  # 1,000 each for the prompt and the answer


@pytest.mark.openai
def test_a_question_waits_for_the_previous_answer_of_its_conversation_only(answer, provider, client):
    provider.script += [Reply(refunds=(7,)), Reply(("Other.",)), Reply(("First.",)), Reply(("Second.",))]
    first, second = answer.enqueue("acme", 1, "first"), answer.enqueue("acme", 1, "second")
    wait_for_wait(client, first, "tool:0:0")
    assert output_of(answer.enqueue("globex", 1, "other")) == ["Other."]
    assert client.status(second).state == State.PENDING
    client.signal(first.id, "tool:0:0", False)
    assert output_of(second) == ["Second."]
    assert contents(provider.requests[1]) == [("user", "other")]
    assert contents(provider.requests[3]) == [
        ("user", "first"),
        ("assistant", None),
        ("tool", "Not approved."),
        ("assistant", "First."),
        ("user", "second"),
    ]


@pytest.mark.openai
@pytest.mark.parametrize("during", ["the answer", "an approval"])
def test_a_stop_keeps_the_words_and_the_conversation_goes_on(answer, provider, client, during):
    provider.script += [Reply(("So ", "far"), refunds=(7,), hangs=during == "the answer"), Reply(("Yes.",))]
    task = answer.enqueue("acme", 1, "first")
    assert first_pieces(task, 2) == ["So ", "far"]
    if during == "an approval":
        wait_for_wait(client, task, "tool:0:0")
    client.cancel(task.id)
    assert output_of(answer.enqueue("acme", 1, "second")) == ["Yes."]
    assert contents(provider.requests[1]) == [("user", "first"), ("user", "second")]
    pieces = []
    with pytest.raises(TaskFailed) as failure:
        pieces.extend(task.stream(timeout=LONG_S))
    assert (pieces[:2], failure.value.is_cancelled) == (["So ", "far"], True)


@pytest.mark.openai
@pytest.mark.parametrize("from_start", [False, True])
def test_a_rerun_pays_again_and_keeps_the_answers_since(answer, provider, client, inspector, from_start):
    provider.script += [*[Refusal(500)] * 4, Reply(("Two.",)), Reply(("One.",)), Reply(("Three.",))]
    failed = answer.enqueue("acme", 1, "one")
    wait_until(lambda: client.status(failed).state == State.ARCHIVED)
    allow_one_call(client, "acme")
    assert output_of(answer.enqueue("acme", 1, "two")) == ["Two."]
    inspector.run_task(failed.id, "chat", from_start=from_start)
    wait_for_wait(client, failed, f"ask:0:ticket:{0 if from_start else 4}")
    assert len(provider.requests) == 5
    client.limit_key("llm", "acme")
    assert output_of(failed) == ["One."]
    assert output_of(answer.enqueue("acme", 1, "three")) == ["Three."]
    assert [text for _, text in contents(provider.requests[-1])] == ["two", "Two.", "one", "One.", "three"]


@pytest.mark.openai
def test_a_tenant_beyond_its_limit_waits_and_delays_no_other(answer, provider, client):
    provider.script += [Reply(("One.",)), Reply(("Other.",)), Reply(("Two.",))]
    allow_one_call(client, "acme")
    assert output_of(answer.enqueue("acme", 1, "one")) == ["One."]
    task = answer.enqueue("acme", 2, "two")
    wait_for_wait(client, task, "ask:0:ticket:0")
    assert output_of(answer.enqueue("globex", 1, "other")) == ["Other."]
    assert len(provider.requests) == 2
    client.limit_key("llm", "acme")
    assert output_of(task) == ["Two."]


@pytest.mark.openai
def test_a_call_after_a_429_pays_again(answer, provider, client):
    provider.script += [Refusal(429, "1"), Reply(("Later.",))]
    allow_one_call(client, "acme")
    task = answer.enqueue("acme", 1, "refused")
    wait_for_wait(client, task, "ask:0:ticket:1")
    assert len(provider.requests) == 1
    client.limit_key("llm", "acme")
    assert output_of(task) == ["Later."]


@pytest.mark.openai
@pytest.mark.parametrize(("header", "seconds"), [("7", 7), (None, 30), ("Sun, 10 Jan 2027 12:00:00 GMT", 30)])
def test_a_429_pauses_its_tenant_and_uses_up_no_retry(answers, provider, header, seconds):
    provider.script.append(Refusal(429, header))
    client, steps = AsyncRecordingClient(), {"load": [], "ask:0:ticket:0": None}

    async def attempt():
        async with sdk() as state:
            call = answers.answer.bind("acme", 1, "Why?")
            return await run_async(call, steps=steps, state=state, client=client)

    outcome = asyncio.run(attempt())
    assert (outcome.delay_s, outcome.charge) == (seconds, False)
    pauses = [(change.action, change.queue, change.key, change.pause_s) for change in client.key_changes]
    assert pauses == [("pause", "llm", "acme", seconds)]


@pytest.mark.openai
@pytest.mark.slow(in_gate=True)
def test_a_call_that_a_kill_interrupts_pays_again_and_replaces_its_words(daemon, provider, client):
    provider.script += [Reply(("Lost ", "words"), hangs=True), Reply(("Whole ", "answer."))]
    config = SETTINGS | {"handlers": ["handlers"], "preload": True}
    running = daemon(handlers=TASKS, config=config).start()
    allow_one_call(client, "acme")
    args = {"tenant": "acme", "chat": 1, "question": "Why?"}
    task = client.enqueue("handlers.answer", args, queue="chat", key="acme:1", retention="1h")
    restarts = []
    pieces = iter(client.stream(task, on_restart=lambda: restarts.append(True), timeout=LONG_S))
    assert [next(pieces), next(pieces)] == ["Lost ", "words"]
    (worker,) = running.worker_pids()
    os.kill(worker, signal.SIGKILL)
    wait_for_wait(client, task, "ask:0:ticket:1")
    assert len(provider.requests) == 1
    client.limit_key("llm", "acme")
    assert ([*pieces], restarts) == (["Whole ", "answer."], [True])
