"""``Client.progress`` and ``watch``, of both clients."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from chronosd import AsyncClient, Client, Inspector, Progress, TaskNotFound
from chronosd.broker.tasks import finish
from chronosd.broker.tasks.enqueue import register_queues
from chronosd.broker.tasks.steps import Stored, store_steps
from chronosd.cli.main import main
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S

Watch = Callable[..., Iterator[Any]]


@pytest.fixture(params=["sync", "async"])
def watch(request: pytest.FixtureRequest, bench: Bench, bench_url: str) -> Watch:
    """``watch`` of one of the clients."""
    bench.run(register_queues(bench.namespace, ["q"]))
    options = {"namespace": bench.namespace.prefix, "timeout": LONG_S}

    def sync(task: Any) -> Iterator[Any]:
        with Client(bench_url, **options) as client:
            yield from client.watch(task)

    def async_(task: Any) -> Iterator[Any]:
        with asyncio.Runner() as runner:
            client = AsyncClient(bench_url, **options)
            changes = client.watch(task)
            while True:
                try:
                    yield runner.run(anext(changes))
                except StopAsyncIteration:
                    break
            runner.run(client.aclose())

    return sync if request.param == "sync" else async_


def test_each_change_is_yielded_until_the_end(bench: Bench, watch: Watch) -> None:
    bench.group()
    bench.add("a", retention=60)
    changes = watch("a")
    assert next(changes) == (State.PENDING, Progress())
    (run,) = bench.fetch()
    assert next(changes) == (State.ACTIVE, Progress())
    stored = Stored(run.entry, "a", {"progress": b'[3,10,"rows",1700000000.5]'})
    bench.run(store_steps(bench.queue, [stored]))
    progress = Progress(3, 10, "rows", 1700000000.5)
    assert next(changes) == (State.ACTIVE, progress)
    assert str(progress) == "30% rows"
    bench.run(finish.retain(bench.queue, [finish.Retained(run.entry, bench.message("a", retention=60))]))
    assert list(changes) == [(State.COMPLETED, progress)]


def test_a_task_that_is_not_kept_ends_without_a_state(bench: Bench, watch: Watch) -> None:
    run = bench.take()
    changes = watch("a")
    assert next(changes) == (State.ACTIVE, Progress())
    bench.done(run)
    assert list(changes) == [(None, Progress())]
    with pytest.raises(
        TaskNotFound, match="no task 'a' in any queue; a task without `retention` is deleted when it succeeds"
    ):
        next(watch("a"))


def test_progress_is_read_once_and_whatever_is_stored(bench: Bench, bench_url: str) -> None:
    bench.take()
    options = {"namespace": bench.namespace.prefix, "timeout": LONG_S}

    async def read() -> Progress:
        async with AsyncClient(bench_url, **options) as client:
            return await client.progress("a", "q")

    with Client(bench_url, **options) as client:
        for raw, text in {
            '[7,null,"",5]': "7",
            "{}": "",
            "[1,2]": "",
            "[[],1,1,1]": "",
            '[0,0,"x",5]': "0 x",
        }.items():
            bench.redis.hset(bench.queue.task("a"), "progress", raw)
            assert str(client.progress("a", "q")) == text
            assert asyncio.run(read()) == client.progress("a", "q")


def test_an_operator_sees_the_progress_of_active_tasks(
    bench: Bench, bench_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    bench.run(register_queues(bench.namespace, ["q"]))
    bench.take("a")
    bench.add("b")
    bench.fetch()
    bench.redis.hset(bench.queue.task("a"), "progress", '[3,10,"rows",5]')
    with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        tasks = inspector.list_tasks("q", "active").tasks
        assert [task.progress for task in tasks] == [Progress(3, 10, "rows", 5), None]
        assert inspector.progress_of([("q", "a"), ("q", "b")]) == {("q", "a"): Progress(3, 10, "rows", 5)}
    where = ["--redis", bench_url, "--namespace", bench.namespace.prefix]
    assert main(["task", "ls", "q", "active", *where]) == 0
    assert "30% rows" in capsys.readouterr().out


def test_task_show_has_what_a_task_has_stored(
    bench: Bench, bench_url: str, capsys: pytest.CaptureFixture[str]
) -> None:
    run = bench.take("a")
    fields = {
        "step:charge": b'{"id":"ch_1"}',
        "step:mail": b"null",
        "cursor": b"[7]",
        "progress": b'[7,9,"",5]',
    }
    bench.run(store_steps(bench.queue, [Stored(run.entry, "a", fields)]))
    with Inspector(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as inspector:
        found = inspector.show_task("q", "a")
    assert found.steps == {"charge": {"id": "ch_1"}, "mail": None}
    assert (found.cursor, found.progress) == ([7], Progress(7, 9, "", 5))
    assert not {"steps", "cursor", "progress", "step:mail"} & found.fields.keys()
    assert main(["task", "show", "q", "a", "--redis", bench_url, "--namespace", bench.namespace.prefix]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert 'Completed steps charge {"id":"ch_1"} mail null' in shown
    assert "progress 78% (" in shown
    assert "cursor [7]" in shown
