"""The measurements of tests.bench.values. They run in each checkout, so they use only 1.3.0's names."""

import gc
import json
import sys
import tempfile
import time
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from typing import Any

from pydantic import BaseModel, TypeAdapter
from redis import Redis

import chronosd
from chronosd import Client, Inspector, Kind, handler
from chronosd.broker.commands import redis_command
from chronosd.cli.bench.harness import NAMESPACE, QUEUE, Harness, cpu_s, worker_pids
from chronosd.handlers.outcome import Succeeded, from_result

Figures = Iterator[tuple[str, float]]

ROUNDS = 15
ROWS = 5000
DICTS = 10_000
TASKS = 4000
CALLS = 20_000

WORKER = """
import os
from pathlib import Path
from chronosd import Task
from chronosd.cli.bench.handlers import VARIABLE, Tally

starts = Tally(Path(os.environ[VARIABLE])).starts

async def run(task: Task) -> None:
    starts[task.args["i"]] += 1
"""
ONE_KB = {
    "a mail": {"to": "ann@example.com", "subject": "Your order", "body": "Thank you for your order. " * 36},
    "rows": {"rows": [{"id": n, "sku": f"sku-{n:05}", "price": n + 0.5, "tag": "new"} for n in range(19)]},
    "fields": {f"field_{n}": f"the value number {n}" for n in range(32)},
}


class Model(BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]
    at: datetime
    note: str | None = None


@dataclass
class Record:
    id: int
    name: str
    price: float
    tags: list[str]
    at: datetime
    note: str | None = None


@handler("models")
def models(rows: list[Model]) -> None: ...


@handler("dataclasses")
def dataclasses(rows: list[Record]) -> None: ...


@handler("dicts")
def dicts(rows: list[dict[str, Any]], number: int) -> None: ...


@handler("scalars")
def scalars(number: int, language: str) -> None: ...


def cpu_of(call: Callable[[], object]) -> float:
    gc.collect()
    began = time.process_time()
    call()
    return time.process_time() - began


def ratio(measured: Callable[[], object], plain: Callable[[], object]) -> float:
    """The median ratio of two calls' CPU time. They take turns, so that the machine's load affects both."""
    return median(cpu_of(measured) / cpu_of(plain) for _ in range(ROUNDS))


def rows_of(cls: Any, length: int) -> list[Any]:
    start = datetime(2026, 1, 1, tzinfo=UTC)
    return [
        cls(id=n, name=f"item {n}", price=n + 0.5, tags=["new", "red"], at=start + timedelta(seconds=n))
        for n in range(length)
    ]


def dicts_of(length: int) -> list[dict[str, Any]]:
    return [{"id": n, "name": f"item {n}", "price": n / 4, "is_new": True} for n in range(length)]


def store_result(value: Any, declared: Any) -> None:
    assert isinstance(from_result(value, declared), Succeeded)


def dump_and_validate(adapter: TypeAdapter[Any], value: Any) -> None:
    adapter.validate_json(adapter.dump_json(value))


def objects(harness: Harness, client: Client) -> Figures:
    for name, function, declared in (
        ("models", models, list[Model]),
        ("dataclasses", dataclasses, list[Record]),
    ):
        rows = rows_of(declared.__args__[0], ROWS)
        uses = {
            "a function": partial(function.enqueue, rows),
            "a Kind": partial(client.enqueue, Kind("typed", declared), rows),
            "no type": partial(client.enqueue, "untyped", {"rows": rows}),
            "a result": partial(store_result, rows, declared),
        }
        pydantic = partial(dump_and_validate, TypeAdapter(declared), rows)
        for use, call in uses.items():
            yield f"{ROWS:,} {name}, {use} / pydantic", ratio(call, pydantic)
            harness.runner.run(redis_command("FLUSHALL"))


def digests(harness: Harness, client: Client) -> Figures:
    rows, numbers = dicts_of(DICTS), count()
    uses: dict[str, Callable[..., object]] = {
        "a function": lambda **options: dicts.using(**options).enqueue(rows, next(numbers)),
        "no type": lambda **options: client.enqueue("untyped", {"rows": rows, "n": next(numbers)}, **options),
    }
    for option in ("unique", "debounce"):
        for use, call in uses.items():
            yield f"{option}, {DICTS:,} dicts, {use} / plain", ratio(partial(call, **{option: 60}), call)
            harness.runner.run(redis_command("FLUSHALL"))


def repeat(call: Callable[[], object]) -> None:
    for _ in range(1000):
        call()


def small(harness: Harness, client: Client) -> Figures:
    """Leaves out the send, which would hide a difference."""
    draft, two_models, two_records = client.core.drafter.draft, rows_of(Model, 2), rows_of(Record, 2)
    uses: dict[str, Callable[[], object]] = {
        "two scalars": lambda: draft(scalars.bind(1, "en")),
        "two scalars, unique": lambda: draft(scalars.bind(1, "en"), unique=60),
        "a dict, unique": lambda: draft("untyped", {"b": 1.5, "a": [1, 2]}, unique=60),
        "two models": lambda: draft(models.bind(two_models)),
        "two dataclasses": lambda: draft(dataclasses.bind(two_records)),
        "one model, no type": lambda: draft("untyped", two_models[0]),
        "one dataclass as a result": lambda: store_result(two_records[0], Record),
    }
    plain = partial(repeat, lambda: json.loads(json.dumps({"number": 1, "language": "en"})))
    for use, call in uses.items():
        yield f"{use} / json", ratio(partial(repeat, call), plain)


def worker_cpu_s(harness: Harness, daemon: Any, args: dict[str, Any]) -> float:
    inspector = Inspector.sharing(harness.client)
    inspector.pause(QUEUE)
    harness.tally.clear(TASKS)
    harness.client.enqueue_many(("run", {"i": i, **args}) for i in range(TASKS))
    early, pids = harness.tally.done(TASKS), worker_pids(daemon.pid)
    began = cpu_s(pids)
    inspector.resume(QUEUE)
    harness.wait_empty(daemon)
    return (cpu_s(pids) - began) / (TASKS - early)


def history(harness: Harness, client: Client) -> Figures:
    with ExitStack() as stack:
        sides = []
        for keys in ({"history": {"keep": "1d", "max_size": "8MiB"}}, {}):
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="chronosd-values-"))
            Path(folder, "measured.py").write_text(WORKER)
            side = stack.enter_context(Harness(Path(folder)))
            keys |= {"handlers": {"run": "measured:run"}, "pythonpath": [folder]}
            daemon = stack.enter_context(side.daemon(workers=1, concurrency=64, **keys))
            side.client.enqueue("run", {"i": 0})
            side.wait_empty(daemon)  # the worker is up
            sides.append(partial(worker_cpu_s, side, daemon))
        for shape, args in (*((f"1 kB, {name}", args) for name, args in ONE_KB.items()), ("one number", {})):
            yield f"history, {shape} / none", median(sides[0](args) / sides[1](args) for _ in range(5))


def atomic(harness: Harness, client: Client) -> Figures:
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import transaction

    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": harness.folder / "db.sqlite3"}
    settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["chronosd.contrib.django"])
    django.setup()
    call_command("migrate", verbosity=0)

    def enqueue(calls: int) -> None:
        for number in range(calls):
            scalars.enqueue(number, "en")

    yield (
        "enqueue in atomic / plain",
        ratio(partial(transaction.atomic(enqueue), 1000), partial(enqueue, 1000)),
    )
    one, hundred = partial(transaction.atomic(enqueue), 1), range(100)
    yield "one enqueue per atomic / plain", ratio(lambda: [one() for _ in hundred], partial(enqueue, 100))
    with Redis.from_url(harness.server.url) as redis:
        before = redis.info("commandstats")["cmdstat_evalsha"]["calls"]
        transaction.atomic(enqueue)(ROWS)
        scripts = redis.info("commandstats")["cmdstat_evalsha"]["calls"] - before
    yield f"{ROWS:,} calls in atomic, scripts sent", scripts
    tracemalloc.start()
    transaction.atomic(enqueue)(CALLS)
    yield f"{CALLS:,} calls in atomic, MB", tracemalloc.get_traced_memory()[1] / 1e6
    tracemalloc.stop()


GROUPS = {group.__name__: group for group in (objects, digests, small, history, atomic)}


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="chronosd-values-") as name,
        Harness(Path(name)) as harness,
        Client(harness.server.url, namespace=NAMESPACE, timeout=30) as client,
        chronosd.connect(client),
    ):
        print(
            json.dumps({"package": chronosd.__file__, "figures": dict(GROUPS[sys.argv[1]](harness, client))})
        )


if __name__ == "__main__":
    main()
