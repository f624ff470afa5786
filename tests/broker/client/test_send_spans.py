"""The span of an enqueue call covers the call to Redis, and records its failure."""

import asyncio

import pytest
from opentelemetry import trace as api
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from chronosd import AsyncClient, BrokerUnavailable, Chain, Client, Group, Kind, TaskIdConflict
from chronosd.broker.keys import Field, Namespace
from chronosd.testing import AsyncRecordingClient, RecordingClient

SEND = {
    "messaging.system": "chronosd",
    "messaging.operation.name": "send",
    "messaging.operation.type": "send",
}


@pytest.fixture
def spans(monkeypatch):
    """Returns the spans that have ended."""
    provider, exporter = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(api, "_TRACER_PROVIDER", provider)
    return exporter.get_finished_spans


@pytest.fixture(params=["sync", "async"])
def call(request, redis_url, namespace):
    """Calls a method of a new client of either sort."""

    async def of_async_client(method, args, options, url):
        async with AsyncClient(url, namespace=namespace, timeout=30 if url == redis_url else 0.1) as client:
            return await getattr(client, method)(*args, **options)

    def of_client(method, *args, url=redis_url, **options):
        if request.param == "async":
            return asyncio.run(of_async_client(method, args, options, url))
        with Client(url, namespace=namespace, timeout=30 if url == redis_url else 0.1) as client:
            return getattr(client, method)(*args, **options)

    return of_client


def test_the_span_of_one_task_names_it(call, spans):
    info = call("enqueue", "job", {}, queue="mail")
    (span,) = spans()
    assert (span.name, span.status.status_code) == ("send mail", api.StatusCode.UNSET)
    assert dict(span.attributes) == SEND | {
        "messaging.destination.name": "mail",
        "messaging.message.id": info.id,
    }


def test_a_batch_a_group_and_a_chain_have_one_span_each(call, spans, redis, namespace):
    many = call("enqueue_many", [("job", n) for n in range(3)])
    group = call("enqueue_group", Group().add("job", 1).add("job", 2))
    chain = call("enqueue_chain", Chain().then("job", 1).then("job", 2))
    assert [span.name for span in spans()] == ["send"] * 3
    assert [span.attributes.get("messaging.batch.message_count") for span in spans()] == [3, 2, None]
    for span, tasks in zip(spans(), (many, group.members, [chain.first]), strict=True):
        for task in tasks:
            stored = redis.hget(Namespace(namespace).queue("default").task(task.id), Field.TRACE)
            assert f"{span.context.span_id:016x}" in str(stored)


def test_a_refusal_of_the_server_is_an_error(call, spans):
    call("enqueue", "job", {}, task_id="one")
    with pytest.raises(TaskIdConflict):
        call("enqueue", "job", {}, task_id="one")
    failed = spans()[-1]
    assert failed.status.status_code is api.StatusCode.ERROR
    assert failed.attributes["error.type"] == "chronosd.errors.TaskIdConflict"


def test_a_server_that_is_down_is_an_error_without_the_password(call, spans, tmp_path):
    with pytest.raises(BrokerUnavailable):
        call("enqueue", Kind("job"), {}, url=f"unix://:hunter2@{tmp_path}/none")
    (span,) = spans()
    assert span.status.status_code is api.StatusCode.ERROR
    assert span.attributes["error.type"] == "chronosd.errors.BrokerUnavailable"
    assert "hunter2" not in span.to_json()


def test_the_span_of_a_recording_client_does_not_cover_an_inline_task(spans):
    seen = []
    handlers = {"k": lambda task: seen.append(len(spans()))}
    RecordingClient(inline=True, handlers=handlers).enqueue("k")
    asyncio.run(AsyncRecordingClient(inline=True, handlers=handlers).enqueue("k"))
    assert seen == [1, 2]
