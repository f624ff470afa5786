"""The supervisor deletes the consumers of recycled workers faster than it can fork new ones."""

from chronosd.broker.keys import GROUP
from chronosd.broker.tasks.decide import Action
from chronosd.supervisor.maintenance.counters import Totals
from chronosd.supervisor.maintenance.dead_workers import DeadWorkers
from chronosd.supervisor.maintenance.loop import MaintenanceLoop
from chronosd.supervisor.processes.blame import Settlement
from tests.support.queues.passes import POLICY


def test_they_do_not_pile_up_when_one_ends_with_every_round_trip(runner, redis, ns):
    stream = ns.queue("default").stream
    redis.xgroup_create(stream, GROUP, mkstream=True)
    dead_workers = DeadWorkers(ns, 30.0, POLICY, Totals())
    loop = MaintenanceLoop(dead_workers, now=0.0)
    settlement = Settlement("recycled", {}, Action.REQUEUE_UNCOUNTED, {})
    for name in map(str, range(100)):
        redis.xgroup_createconsumer(stream, GROUP, name)
        dead_workers.add(consumer=name, queues=["default"], settlement=settlement, has_drained_cleanly=True)
        loop.advance(runner, 0.0)
    assert len(redis.xinfo_consumers(stream, GROUP)) == dead_workers.open < 10
