"""``doctor`` names the daemons that are too old for a feature that is in use."""

from __future__ import annotations

import time

import pytest

from chronosd import Chain, Group
from chronosd.broker import server
from chronosd.broker.tasks.finish import Retried, retry
from chronosd.broker.tasks.steps import Wait, error_field
from chronosd.config.load import parse
from chronosd.inspector.doctor.examine import examine
from chronosd.inspector.doctor.finding import Expected


@pytest.fixture
def old_findings(bench):
    """Announces the daemons old-1 and new-1 for the queue ``q``, and old-2 for another queue."""
    bench.group()
    bench.redis.sadd(bench.namespace.queues, "q")
    for name, queue, level in (("old-1", "q", 0), ("old-2", "other", 0), ("new-1", "q", 1)):
        bench.run(server.announce(bench.namespace, name, 30, [queue], limits={queue: None}, level=level))

    def findings(expected=None):
        key = bench.namespace.daemons  # a busy machine must not let them lapse
        bench.redis.zadd(key, dict.fromkeys(bench.redis.zrange(key, 0, -1), time.time() + 600))
        found = examine(bench.runner, bench.namespace, expected or Expected()).findings
        return [finding.problem for finding in found if finding.code == "old-daemon"]

    return findings


def chain(**options):
    return Chain().then("a", queue="q").then("b", queue="q", **options)


def allow_failures(client, bench):
    client.enqueue_group(Group().add("a", queue="q").on_complete("b", queue="q", allow_failures=True))


def escape_from_a_cancellation(client, bench):
    bench.redis.set(bench.queue.stopped(client.enqueue_chain(chain()).id), 1)


def pause_a_schedule_of_the_file(client, bench):
    bench.redis.hset(bench.namespace.schedules("q"), "id", '{"name": "daily", "kind": "a", "queue": "q"}')
    client.pause_schedule("daily")


@pytest.mark.parametrize(
    ("use", "feature"),
    [
        (lambda client, _: client.enqueue_chain(chain(key="k")), "in workflows"),
        (allow_failures, "allow_failures in workflows"),
        (escape_from_a_cancellation, "cancelled workflows"),
        (lambda client, _: client.limit_key("q", "k", max_in_flight=1), "single keys"),
        (lambda client, _: client.pause_key("q", "k"), "single keys"),
        (lambda client, _: client.schedule("s", "a", every="1h", queue="q"), "stored schedules"),
        (pause_a_schedule_of_the_file, "paused schedules"),
    ],
)
def test_a_feature_in_use_names_the_old_daemons_of_its_queue(old_findings, client, bench, use, feature):
    client.enqueue_chain(chain())
    assert old_findings() == []
    use(client, bench)
    (problem,) = old_findings()
    assert feature in problem
    assert problem.endswith(": old-1")


@pytest.mark.parametrize("field", ["awaits_any", error_field("1", "charge")])
def test_several_waits_and_stored_errors_name_the_daemons_of_version_0_4(old_findings, bench, field):
    bench.run(server.announce(bench.namespace, "old-3", 30, ["q"], limits={"q": None}, level=2))
    bench.run(server.announce(bench.namespace, "new-2", 30, ["q"], limits={"q": None}))
    bench.add("a")
    (run,) = bench.fetch()
    fields = {"step:go": Wait().encode(), "awaits": "signal:go"}
    bench.run(retry(bench.queue, [Retried(run.entry, "a", None, 3600, fields)]))
    assert old_findings() == []
    bench.redis.hset(bench.queue.task("a"), field, "{}\n")
    (problem,) = old_findings()
    assert problem.endswith("call the failed steps again: new-1, old-1, old-3")


@pytest.mark.parametrize(
    "use",
    [
        lambda client, **limit: client.enqueue("a", queue="q", **limit),
        lambda client, **limit: client.enqueue("a", queue="q", delay="1h", **limit),
        lambda client, **limit: client.enqueue_chain(chain(key="k", **limit)),
        lambda client, **limit: client.schedule("s", "a", {"timeout_ms": 1}, every="1h", queue="q", **limit),
    ],
    ids=["pending", "scheduled", "later in a chain", "stored schedule"],
)
def test_the_timeout_of_a_call_names_the_daemons_of_version_0_4(old_findings, client, bench, use):
    bench.run(server.announce(bench.namespace, "old-3", 30, ["q"], limits={"q": None}, level=2))
    bench.run(server.announce(bench.namespace, "new-2", 30, ["q"], limits={"q": None}))
    use(client)
    assert not [problem for problem in old_findings() if "timeout" in problem]
    use(client, timeout="3s")
    (problem,) = [problem for problem in old_findings() if "timeout" in problem]
    assert problem.endswith("apply the kind's timeout instead: new-1, old-1, old-3")


def test_a_daemon_that_announces_no_queues_is_found_by_its_workers(old_findings, client, bench):
    for name in ("oldest-1", "oldest-2"):
        bench.run(server.announce(bench.namespace, name, 30, ["q"]))
    bench.redis.xgroup_createconsumer(bench.queue.stream, "chronos", "oldest-1-0.1")
    client.schedule("s", "a", every="1h", queue="q")
    assert [problem.rpartition(": ")[2] for problem in old_findings()] == ["old-1, oldest-1"]


def test_declarations_name_all_old_daemons(old_findings, tmp_path):
    config = parse(
        "queues: [q]\nhandlers: [tasks]\ndeclarations: true\n", source="chronos.yaml", base=tmp_path
    )
    (problem,) = old_findings(Expected(config=config))
    assert problem.endswith("by name: old-1, old-2")


def test_compress_messages_names_the_daemons_that_cannot_read_them(old_findings, bench, tmp_path):
    bench.run(server.announce(bench.namespace, "last-release", 30, limits={}, level=4))
    bench.run(server.announce(bench.namespace, "current", 30, limits={}))

    def problems(keys):
        config = parse(f"queues: [q]\ncelery: shop:app\n{keys}", source="chronos.yaml", base=tmp_path)
        return [problem.rpartition(": ")[2] for problem in old_findings(Expected(config=config))]

    assert problems("") == []
    assert problems("compress_messages: true") == ["last-release, new-1, old-1, old-2"]
