"""Whose declarations apply when daemons publish different ones."""

import json

import pytest

from chronosd.broker.admin.kinds import (
    LEASE_S,
    RENEWED_S,
    REPLACED_S,
    Publication,
    PublishedKind,
    published_kinds,
)


class Fleet:
    """Daemons that each declare their own name as the queue of ``pay``."""

    def __init__(self, runner, redis, ns, shares_queues):
        self.runner, self.redis, self.ns, self.shares_queues = runner, redis, ns, shares_queues
        self.daemons = {}

    def start(self, name, *more_kinds):
        kinds = dict.fromkeys(("pay", *more_kinds), PublishedKind({"queue": name}))
        publication = Publication(self.ns, ["q" if self.shares_queues else name], kinds)
        self.daemons[name] = publication, self.runner.run(publication.store())

    def renew(self, *names, after_s=RENEWED_S):
        """Lets time pass by making everything in Redis older."""
        for field, value in self.redis.hgetall(self.ns.kinds).items():
            at, _, rest = value.partition(b" ")
            self.redis.hset(self.ns.kinds, field, b"%.6f %s" % (float(at) - after_s, rest))
        for name in names:
            publication, rank = self.daemons[name]
            assert self.runner.run(publication.renew(rank)) or self.runner.run(publication.store(rank))

    def queues(self):
        return {
            name: kind.options["queue"] for name, kind in self.runner.run(published_kinds(self.ns)).items()
        }


@pytest.fixture(params=[True, False], ids=["same queues", "other queues"])
def fleet(request, runner, redis, ns):
    fleet = Fleet(runner, redis, ns, request.param)
    fleet.start("old")
    return fleet


def test_the_later_daemon_wins_for_as_long_as_it_runs(fleet):
    fleet.start("new")
    for order in (("old", "new"), ("new", "old")) * 3:
        fleet.renew(*order)
        assert fleet.queues() == {"pay": "new"}
    fleet.start("old")  # a recycled worker, or another host
    assert fleet.queues() == {"pay": "new"}
    fleet.renew("old", after_s=LEASE_S)
    assert fleet.queues() == {"pay": "old"}


@pytest.mark.parametrize("order", [("old", "new"), ("new", "old")])
def test_the_order_outlasts_an_outage_and_a_flush(fleet, redis, ns, order):
    fleet.start("new")
    fleet.renew(*order, after_s=10 * LEASE_S)
    assert fleet.queues() == {"pay": "new"}
    redis.delete(ns.kinds)
    fleet.renew(*order)
    assert fleet.queues() == {"pay": "new"}


def test_a_kind_that_only_a_stopped_daemon_has_stays_for_at_least_a_day(fleet):
    fleet.start("new", "mail")
    fleet.renew("old", after_s=LEASE_S)
    assert fleet.queues() == {"pay": "old", "mail": "new"}
    fleet.renew("old", after_s=REPLACED_S)
    assert ("mail" not in fleet.queues()) == fleet.shares_queues


@pytest.mark.parametrize("ahead_s", [1, 3600])
def test_an_entry_of_an_earlier_release_yields_even_after_the_clock_was_set_back(fleet, redis, ns, ahead_s):
    kind = {"options": {"queue": "canary"}, "computed": [], "parameters": None, "defaults": {}}
    redis.hset(ns.kinds, "a:b", f"{redis.time()[0] + ahead_s}.000000 {json.dumps({'pay': kind})}")
    assert fleet.queues() == {"pay": "canary"}
    fleet.renew("old")
    assert fleet.queues() == {"pay": "old"}
