"""Spans from a request to the steps of its task, in a daemon whose workers use an OpenTelemetry SDK."""

import json
from collections.abc import Callable

import pytest
from opentelemetry import trace as api
from opentelemetry.sdk.trace import TracerProvider

from chronosd import Client
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S

HANDLERS = """
    import asyncio
    import contextlib
    from pathlib import Path

    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    def configure():
        file = open(Path(__file__).parent / "spans", "a")
        exporter = ConsoleSpanExporter(out=file, formatter=lambda span: span.to_json(indent=None) + chr(10))
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
        trace.set_tracer_provider(provider)

    @contextlib.asynccontextmanager
    async def lifespan():
        yield configure()

    def charge():
        return 1

    def order(task):
        task.step("charge", charge)
        task.client.enqueue("mail")

    async def mail(task):
        pass

    async def slow(task):
        await asyncio.sleep(600)
"""


@pytest.mark.parametrize(
    "keys",
    [
        {"setup": "handlers:configure"},
        {"setup": "handlers:configure", "preload": True},
        {"lifespan": "handlers:lifespan", "preload": True},
    ],
    ids=["setup", "setup-preload", "lifespan"],
)
def test_a_request_its_task_and_what_that_enqueues_are_one_trace(
    daemon: Callable[..., Daemon], redis_url: str, namespace: str, monkeypatch: pytest.MonkeyPatch, keys
) -> None:
    """The workers keep their spans for ten minutes: they arrive because a worker sends them at its end."""
    handlers = {"order": "handlers:order", "mail": "handlers:mail"}
    handlers["slow"] = {"import": "handlers:slow", "timeout": "50ms"}
    one = daemon(handlers=HANDLERS, config={**keys, "handlers": handlers}, args=("--burst",))
    provider = TracerProvider()
    monkeypatch.setattr(api, "_TRACER_PROVIDER", provider)
    started = provider.get_tracer("app").start_as_current_span("request")
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client, started as request:
        client.enqueue("order")
        client.enqueue("slow", max_retry=0)
    one.start(wait=False)
    assert one.wait() == 0
    spans = {
        span["name"]: span for span in map(json.loads, (one.directory / "spans").read_text().splitlines())
    }
    assert set(spans) == {"process order", "step charge", "send default", "process mail", "process slow"}
    errors = {name: span["attributes"].get("error.type") for name, span in spans.items()}
    assert errors == dict.fromkeys(spans) | {"process slow": "TimeoutError"}
    ids = {name: span["context"]["span_id"] for name, span in spans.items()}
    assert {span["context"]["trace_id"] for span in spans.values()} == {
        f"0x{request.get_span_context().trace_id:032x}"
    }
    assert spans["step charge"]["parent_id"] == spans["send default"]["parent_id"] == ids["process order"]
    assert spans["process mail"]["parent_id"] == ids["send default"]


BLOCKED = """
    import time

    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    class Exporter(ConsoleSpanExporter):
        def export(self, spans):
            time.sleep(60)

    def configure():
        provider = TracerProvider()
        provider.add_span_processor(BatchSpanProcessor(Exporter(), schedule_delay_millis=600_000))
        trace.set_tracer_provider(provider)

    async def work(task):
        pass
"""


def test_a_collector_that_does_not_answer_does_not_hold_a_worker(
    daemon: Callable[..., Daemon], redis_url: str, namespace: str
) -> None:
    """The daemon stopped only when `shutdown_timeout` was over, although no task was running."""
    keys = {"setup": "handlers:configure", "handlers": {"work": "handlers:work"}, "shutdown_timeout": "20s"}
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("work")
    one = daemon(handlers=BLOCKED, config=keys, args=("--burst",)).start(wait=False)
    assert one.wait() == 0
    assert one.log_records("spans not sent in time")
