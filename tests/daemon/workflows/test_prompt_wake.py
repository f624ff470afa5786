"""The end of a child wakes its parent without the supervisor's poll."""

import asyncio
from urllib.parse import unquote, urlsplit

from chronosd import Chain, Client, Group, TaskFailed, Worker, current_task, handler
from tests.support.apps.waiting_jobs import KEPT, fetch
from tests.support.servers.monitor import Monitor
from tests.support.waiting import LONG_S

NEVER = "1h"
SHAPES = (
    "call",
    "chain",
    "group",
    "callback",
    "allowed failure",
    "failure",
    "discard",
    "other queue",
    "before the sleep",
)


def child_of(shape, here, there):
    def task(number, **options):
        return Chain().then(fetch.bind(number), **{"queue": here} | options)

    pair = Group().add(fetch.bind(1), queue=here).add(fetch.bind(2), queue=here)
    match shape:
        case "chain":
            return task(1).then(fetch.bind(2), queue=here)
        case "group":
            return pair
        case "callback":
            return pair.on_complete(fetch.bind(3), queue=here)
        case "allowed failure":
            return pair.add(fetch.bind(-1), queue=here).on_complete(
                fetch.bind(3), queue=here, allow_failures=True
            )
        case "failure" | "discard":
            return task(-1, discard=shape == "discard")
        case "other queue":
            return task(1, queue=there)
    return task(1)


@handler("wake:sequence", **KEPT)
async def sequence(shape: str, there: str) -> int:
    task, failures = current_task(), 0
    for n in range(10):
        waits = [task.run(f"child:{n}", child_of(shape, task.queue, there))]
        if shape == "before the sleep":
            waits.append(task.step(f"pause:{n}", asyncio.sleep, 0.05))
        try:
            await asyncio.gather(*waits)
        except TaskFailed:
            failures += 1
    return failures


def check(client, here, there):
    for shape in SHAPES:
        failures = client.result(client.enqueue(sequence.bind(shape, there), queue=here), timeout=LONG_S)
        assert failures == (10 if shape in ("failure", "discard") else 0), shape


def config(*queues):
    handlers = [__name__, "tests.support.apps.waiting_jobs"]
    return {"handlers": handlers, "queues": [*queues], "forward_interval": NEVER}


def test_in_a_daemon(daemon, client):
    daemon(config=config("default", "other"), workers=2).start()
    check(client, "default", "other")


def test_in_a_worker(client, redis_url, namespace):
    settings = {"queues": ["default", "other"], "forward_interval": NEVER}
    with Worker([sequence, fetch], redis=redis_url, namespace=namespace, **settings):
        check(client, "default", "other")


def test_with_the_child_on_another_node_and_daemon(daemon, cluster, namespace):
    queues = [cluster.queue_on(node) for node in cluster.primaries[:2]]
    for queue in queues:
        daemon(config=config(queue), redis_url=cluster.url, workers=1).start()
    with Client(cluster.url, namespace=namespace, timeout=LONG_S) as client:
        check(client, *queues)


def test_the_results_of_a_finished_group_are_read_in_batches(client, redis_url, namespace):
    members = 1200
    group = Group()
    for number in range(members):
        group.add(fetch.bind(number), retention="1h")
    info = client.enqueue_group(group)
    with Worker([fetch], redis=redis_url, namespace=namespace):
        assert client.result(info, timeout=LONG_S) == [{"number": n} for n in range(members)]
    with Monitor(unquote(urlsplit(redis_url).path)) as monitor:
        assert len(client.status(info).result) == members
    assert len(monitor.sent) < 20
