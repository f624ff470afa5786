"""OpenTelemetry spans, made with the real SDK: of enqueue calls, of handlers and of their steps."""

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace as api
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import (
    ALWAYS_OFF,
    ALWAYS_ON,
    Decision,
    ParentBased,
    Sampler,
    StaticSampler,
)

from chronosd import RetryIn, SkipRetry, Task, trace
from chronosd.client.draft import Drafter
from chronosd.config.load import load as load_config
from chronosd.errors import Interrupted, Sleep
from chronosd.handlers import spans
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.loading.load import Handler, load
from chronosd.task import running_task
from chronosd.worker.execution.run import Cancelled

PARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


@pytest.fixture
def configure(monkeypatch: pytest.MonkeyPatch) -> Callable[[Sampler], InMemorySpanExporter]:
    """Configures an SDK as an application does, but only for this test."""

    def configured(sampler: Sampler) -> InMemorySpanExporter:
        provider, exporter = TracerProvider(sampler=ParentBased(sampler)), InMemorySpanExporter()
        provider.add_span_processor(SimpleSpanProcessor(exporter))
        monkeypatch.setattr(api, "_TRACER_PROVIDER", provider)
        return exporter

    return configured


@pytest.fixture
def exporter(configure: Callable[[Sampler], InMemorySpanExporter]) -> InMemorySpanExporter:
    return configure(ALWAYS_ON)


def names(exporter: InMemorySpanExporter) -> list[str]:
    return [span.name for span in exporter.get_finished_spans()]


def text_of(span: ReadableSpan) -> str:
    context = span.context
    return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"


async def work(task: Task[Any]) -> str:
    if task.args == "steps":
        await asyncio.gather(task.step("charge", work_at, task), task.step("mail", work_at, task))
    if task.args == "fail":
        raise ValueError("no")
    if isinstance(task.args, BaseException):
        await task.step("charge", fail_with, task.args)
    return trace.current()


async def fail_with(error: BaseException) -> None:
    raise error


async def work_at(task: Task[Any]) -> str:
    return trace.current()


def work_in_thread(task: Task[Any]) -> str:
    return task.step("charge", trace.current)


def handler(kind: str, folder: Path) -> Handler:
    """A handler of this module, loaded as a worker loads it."""
    file = folder / "chronos.yaml"
    file.write_text(f"queues: [default]\nhandlers: {{{kind}: '{__name__}:{kind}'}}\n")
    path = list(sys.path)
    found = load(load_config(file)).handlers[kind]
    sys.path[:] = path
    return found


def task_of(args: Any, context: str = "") -> Task[Any]:
    steps = Steps({})
    return Task("id", "work", "mail", args, 2, trace=context, stored=steps)


def test_a_provider_may_be_unhashable_as_that_of_logfire(
    exporter: InMemorySpanExporter, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(TracerProvider, "__hash__", None)
    asyncio.run(handler("work", tmp_path).func(task_of(None, PARENT)))
    (span,) = exporter.get_finished_spans()
    assert (span.name, text_of(span)[:35]) == ("process work", PARENT[:35])


def test_without_an_sdk_a_handler_has_no_layer_more(tmp_path: Path) -> None:
    """The interface alone is often there, because some library depends on it."""
    assert handler("work", tmp_path).func is work
    assert trace.of_call("default") == ""


@pytest.mark.integration
def test_opentelemetry_is_not_imported_by_itself() -> None:
    """Without a Client, which imports redis-py: its version 8 imports OpenTelemetry if it is installed."""
    code = (
        "import sys, chronosd.worker.process.main, chronosd.client.draft as d;"
        "d.Drafter('n', 1000).draft('k');"
        " sys.exit(any('opentelemetry' in name for name in sys.modules))"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_the_span_of_an_enqueue_call_is_what_its_task_is_given(exporter: InMemorySpanExporter) -> None:
    drafter = Drafter("n", 1000)
    with api.get_tracer("app").start_as_current_span("request") as request:
        stored = drafter.draft("job", {}, queue="mail").new.trace
    sent, _ = exporter.get_finished_spans()
    assert (sent.name, sent.kind, sent.parent) == (
        "send mail",
        api.SpanKind.PRODUCER,
        request.get_span_context(),
    )
    assert stored == text_of(sent)
    with trace.use(PARENT):
        drafter.draft("job", {})
    last = exporter.get_finished_spans()[-1]
    assert text_of(last)[:36] == PARENT[:36]
    assert drafter.draft("job", {}, trace=PARENT).new.trace == PARENT
    assert len(exporter.get_finished_spans()) == 3


def test_many_tasks_enqueued_together_have_one_span(exporter: InMemorySpanExporter) -> None:
    drafts = list(Drafter("n", 1000).drafts([("job", n) for n in range(3)]))
    (span,) = exporter.get_finished_spans()
    assert {draft.new.trace for draft in drafts} == {text_of(span)}


def test_the_span_of_a_handler_leads_to_that_of_its_enqueue_call(
    exporter: InMemorySpanExporter, tmp_path: Path
) -> None:
    inside = asyncio.run(handler("work", tmp_path).func(task_of(None, f"{PARENT} vendor=1")))
    (span,) = exporter.get_finished_spans()
    assert (span.name, span.kind, inside) == (
        "process work",
        api.SpanKind.CONSUMER,
        f"{text_of(span)} vendor=1",
    )
    (link,) = span.links
    assert (link.context, link.context.span_id) == (span.parent, 0xF067AA0BA902B7)
    assert dict(span.attributes or {}) == {
        "messaging.system": "chronosd",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "mail",
        "messaging.message.id": "id",
        "chronosd.attempt": 2,
    }


def test_steps_are_children_of_the_handler(exporter: InMemorySpanExporter, tmp_path: Path) -> None:
    asyncio.run(handler("work", tmp_path).func(task_of("steps")))
    handler("work_in_thread", tmp_path).func(task_of(None))
    charge, mail, first, again, second = exporter.get_finished_spans()
    assert [span.name for span in (charge, mail, again)] == ["step charge", "step mail", "step charge"]
    assert charge.parent == mail.parent == first.context
    assert again.parent == second.context
    assert first.parent is None


def test_what_a_handler_raises_is_in_its_span(exporter: InMemorySpanExporter, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match="no"):
        asyncio.run(handler("work", tmp_path).func(task_of("fail")))
    (span,) = exporter.get_finished_spans()
    assert (span.status.description, span.events[0].name) == ("ValueError: no", "exception")


@dataclass(frozen=True)
class Frozen(Exception):
    def __str__(self) -> str:
        raise ZeroDivisionError


@pytest.mark.parametrize(
    ("error", "left_s", "error_type"),
    [
        (KeyError("k"), 60, "KeyError"),
        (SystemExit(1), 60, "SystemExit"),
        (Frozen(), 60, f"{__name__}.Frozen"),
        (SkipRetry("no"), 60, "chronosd.errors.SkipRetry"),
        (RetryIn(5), 60, "chronosd.errors.RetryIn"),
        (RetryIn(5, charge=False), 60, None),
        (ExceptionGroup("", [RetryIn(5, charge=False)]), 60, None),
        (Sleep("pause", 5), 60, None),
        (asyncio.CancelledError(Cancelled.TIMEOUT.value), 60, "TimeoutError"),
        (Interrupted(Cancelled.TIMEOUT.value), 60, "TimeoutError"),
        (asyncio.CancelledError(), -1, "TimeoutError"),
        (asyncio.CancelledError(), 60, "asyncio.exceptions.CancelledError"),
        *((Interrupted(why.value), 60, None) for why in Cancelled if why is not Cancelled.TIMEOUT),
    ],
    ids=lambda value: type(value).__name__,
)
def test_spans_of_a_handler_and_its_step_are_errors_if_and_only_if_the_attempt_failed(
    exporter, tmp_path, error, left_s, error_type
):
    func, task = handler("work", tmp_path).func, task_of(error)
    task.deadline_at = time.time() + left_s

    async def attempt():
        running_task.set(task)
        try:
            await func(task)
        except BaseException as raised:
            return raised

    assert asyncio.run(attempt()) is error
    assert names(exporter) == ["step charge", "process work"]
    for span in exporter.get_finished_spans():
        assert span.attributes.get("error.type") == error_type
        assert span.status.status_code is (api.StatusCode.ERROR if error_type else api.StatusCode.UNSET)
        assert error_type or not span.events


def test_a_task_whose_enqueue_call_is_not_sampled_makes_no_span(
    configure: Callable[[Sampler], InMemorySpanExporter], tmp_path: Path
) -> None:
    configure(ALWAYS_OFF)
    context = Drafter("n", 1000).draft("job", {}).new.trace
    assert trace.is_unsampled(context)
    exporter = configure(ALWAYS_ON)
    assert asyncio.run(handler("work", tmp_path).func(task_of(None, context))) == ""
    with trace.use(context):  # as a worker does: what the handler enqueues is not sampled either
        assert Drafter("n", 1000).draft("job", {}).new.trace == context
    assert names(exporter) == []


def test_the_sampler_is_not_asked_for_every_task_without_a_trace(
    configure: Callable[[Sampler], InMemorySpanExporter], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To ask it took half as long again as a small task did."""
    asked: list[str] = []

    class Refusing(StaticSampler):
        def should_sample(self, *args: Any, **kwargs: Any) -> Any:
            asked.append(kwargs["name"])
            return super().should_sample(*args, **kwargs)

    configure(Refusing(Decision.DROP))
    func = handler("work", tmp_path).func
    for pause_s, expected in ((60, 1), (0, 4)):
        monkeypatch.setattr(spans, "REFUSED_S", pause_s)
        for _ in range(3):
            asyncio.run(func(task_of(None)))
        assert asked == ["process work"] * expected


def test_a_broken_sampler_harms_no_task(
    configure: Callable[[Sampler], InMemorySpanExporter], tmp_path: Path
) -> None:
    class Broken(StaticSampler):
        def should_sample(self, *args: Any, **kwargs: Any) -> Any:
            raise ZeroDivisionError

    configure(Broken(Decision.DROP))
    assert asyncio.run(handler("work", tmp_path).func(task_of(None))) == ""
    assert Drafter("n", 1000).draft("job", {}).new.trace == ""
