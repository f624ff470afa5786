"""With a ``burst``, unused rate accumulates, and a task waits for its own cost.

The rates are per day, so that the time that a test takes does not matter. `Indexed.let_pass` moves the time.
"""

import itertools
import random

import pytest

from chronosd import Client, Inspector
from chronosd.broker.key_limits import KeyLimit
from chronosd.broker.tasks.limits import Limit, count_startable
from chronosd.config.schema import QueueConfig
from chronosd.errors import InvalidTask
from tests.support.queues.indexed import Indexed
from tests.support.waiting import LONG_S, wait_until

DAY_S = 86_400
RATE = {"rate_limit": "1000/d", "burst": 1000}


@pytest.fixture
def queue(bench):
    return Indexed(bench)


@pytest.fixture
def client(bench, bench_url):
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        yield client


@pytest.fixture(params=["queue", "per_key", "per_kind", "limit_key"])
def limited(request, queue, client):
    """A function that limits the key ``a`` in one of four ways, and returns the queue's own limit."""

    def set_limit(**settings):
        if request.param == "queue":
            return of_queue(**settings)
        if request.param == "limit_key":
            client.limit_key("q", "a", **settings)
        elif request.param == "per_kind":
            queue.limit({"mail:send": KeyLimit(**settings)})
        else:
            queue.limit(**settings)
        return None

    return set_limit


def of_queue(**settings):
    return Limit.of(QueueConfig(**settings))


def let_pass(queue, days):
    queue.let_pass(days * DAY_S, "a", "mail:send")


def test_tasks_without_costs_accumulate_up_to_the_burst(queue, limited):
    limit = limited(rate_limit="1/d", burst=3)
    queue.add(*(f"a{n}" for n in range(10)))
    started = []
    for days in (0, 0, 2.5, 100):
        let_pass(queue, days)
        started.append(len(queue.fetch(limit=limit)))
    assert started == [3, 0, 2, 3]


def test_an_idle_tenants_calls_start_at_once(queue, limited):
    limit = limited(rate_limit="30000/m", burst=15_000)
    queue.add("a1", "a2", "a3", cost=5000)
    assert queue.fetch(limit=limit) == ["a1", "a2", "a3"]


def test_an_urgent_task_waits_only_for_its_own_cost(queue, limited):
    limit = limited(**RATE)
    queue.add("a1", "a2", cost=990)
    assert queue.fetch(limit=limit) == ["a1"]
    queue.add("a3", cost=50, priority=100)
    let_pass(queue, 0.03)
    assert queue.fetch(limit=limit) == []
    let_pass(queue, 0.011)
    assert queue.fetch(limit=limit) == ["a3"]


def test_a_task_beyond_the_burst_waits_for_the_whole_burst_and_leaves_a_debt(queue, limited):
    limit = limited(rate_limit="1000/d", burst=100)
    queue.add("a1", cost=50)
    queue.add("a2", cost=600)
    queue.add("a3", cost=50)
    started = []
    for days in (0, 0.04, 0.011, 0.54, 0.011):
        let_pass(queue, days)
        started.append(queue.fetch(limit=limit))
    assert started == [["a1"], [], ["a2"], [], ["a3"]]


def test_a_cost_beyond_the_period_counts_in_full_within_the_burst(queue, limited):
    limit = limited(rate_limit="1000/d", burst=5000)
    queue.add("a1", "a2", cost=3000)
    assert queue.fetch(limit=limit) == ["a1"]


def test_after_the_rate_is_raised_a_debt_ends_and_the_cost_accumulates(queue, limited):
    queue.add("a1", "a2", cost=1000)
    assert queue.fetch(limit=limited(rate_limit="1000/30d", burst=100)) == ["a1"]
    limit = limited(rate_limit="1000/d", burst=100)
    assert queue.fetch(limit=limit) == []
    let_pass(queue, 0.11)
    assert queue.fetch(limit=limit) == ["a2"]


@pytest.mark.parametrize("remove", [Inspector.delete_task, Inspector.cancel], ids=["deleted", "cancelled"])
def test_the_wait_for_a_cost_ends_when_its_task_is_removed(queue, limited, client, remove):
    limit = limited(**RATE)
    queue.add("a1", "a2", cost=900)
    queue.add("a3", cost=50)
    assert queue.fetch(limit=limit) == ["a1"]
    remove(Inspector.sharing(client), "a2", "q")
    assert queue.fetch(limit=limit) == ["a3"]


def test_the_wait_for_a_cost_ends_when_its_kind_is_paused(queue):
    queue.limit(**RATE)
    queue.add("a1", "a2", kind="batch", cost=900)
    queue.add("a3", cost=50)
    assert queue.fetch() == ["a1"]
    queue.pause_kind("batch")
    assert queue.fetch() == ["a3"]


def test_an_empty_queue_keeps_no_turns(queue):
    queue.limit(max_in_flight=5)  # so the index stays
    queue.add("a1", "b1", cost=400)
    queue.done(*queue.fetch(limit=of_queue(**RATE)))
    assert queue.redis.exists(queue.queue.turns)
    queue.maintain()
    assert not queue.redis.exists(queue.queue.turns)


def test_the_wait_for_a_cost_ends_when_its_task_expires(queue, limited):
    limit = limited(**RATE)
    queue.add("a1", cost=900)
    assert queue.fetch(limit=limit) == ["a1"]
    seconds, microseconds = queue.redis.time()
    queue.add("a2", cost=900, expires_at_ms=seconds * 1000 + microseconds // 1000 + 50)
    queue.add("a3", cost=50)
    wait_until(lambda: "a3" in queue.fetch(limit=limit), what="the task behind the expired one")
    assert list(queue.running) == ["a1", "a2", "a3"]


def test_an_idle_key_goes_before_a_batch_that_waits_for_its_cost(queue):
    queue.add("a1", "a2", "a3", cost=400)
    assert queue.fetch(limit=of_queue(**RATE)) == ["a1", "a2"]
    queue.add("b1", cost=50)
    assert queue.fetch(limit=of_queue(**RATE)) == ["b1"]


def test_a_key_that_waits_for_its_own_rate_delays_no_other_key(queue):
    queue.limit(**RATE)
    queue.add("a1", "a2", cost=600)
    queue.add("b1", cost=900)
    limit = of_queue(rate_limit="1000/d", burst=1700)
    assert queue.fetch(limit=limit) == ["a1", "b1"]
    queue.add("c1", cost=100)
    assert queue.fetch(limit=limit) == ["c1"]


CHANGES = {
    "the cost accumulates": lambda queue, client: let_pass(queue, 0.81),
    "an urgent task": lambda queue, client: queue.add("a4", cost=50, priority=1),
    "an idle key": lambda queue, client: queue.add("b1", cost=50),
    "a deletion": lambda queue, client: Inspector.sharing(client).delete_task("a2", "q"),
    "a paused key": lambda queue, client: client.pause_key("q", "a"),
    "a hold": lambda queue, client: queue.hold("mail:send"),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_workers_get_no_offer_while_the_first_task_waits_for_its_cost(queue, client, change):
    limit = of_queue(**RATE)
    queue.add("a1", "a2", cost=900)
    queue.add("a3", cost=50)
    delivery = queue.deliver(limit=limit)
    assert (len(delivery.tasks), delivery.has_more, delivery.is_withheld) == (1, False, False)
    queue.add("a5", cost=50)  # it waits behind a2
    assert queue.bench.run(count_startable(queue.queue, limit)) == 0
    change(queue, client)
    assert queue.bench.run(count_startable(queue.queue, limit)) > 0


def test_workers_get_no_offer_while_a_key_waits_for_a_cost(queue):
    queue.limit(**RATE)
    queue.add("a1", "a2", cost=900)
    assert queue.fetch() == ["a1"]
    assert queue.maintain().startable == 0
    let_pass(queue, 0.81)
    assert queue.maintain().startable == 1


@pytest.mark.parametrize(
    ("own", "starts"),
    [({"rate_limit": "2/d"}, 3), ({"burst": 5}, 5), ({"burst": 1}, 1), ({"max_in_flight": 9}, 3)],
    ids=str,
)
def test_a_key_inherits_the_rate_or_the_burst_that_it_omits(queue, client, own, starts):
    queue.limit(rate_limit="1/d", burst=3)
    client.limit_key("q", "a", **own)
    queue.add(*(f"a{n}" for n in range(9)))
    assert len(queue.fetch()) == starts


def test_a_keys_own_limit_is_read_back_with_its_period_and_burst(queue, client):
    assert client.limit_key("q", "a", rate_limit="150000/30d", burst=7)
    assert not client.limit_key("q", "a", rate_limit="150000/30d", burst=7)
    (stats,) = Inspector.sharing(client).queue_keys("q").keys
    assert stats.own_limit.in_words == "rate_limit 150000/30d, burst 7"


@pytest.mark.parametrize("burst", [0, -1, 1.5, "5", True, 10**9 + 1])
def test_a_burst_must_be_a_whole_number_in_range(client, burst):
    with pytest.raises(InvalidTask, match="burst: must be a whole number from 1 to 1000000000"):
        client.limit_key("q", "a", rate_limit="1/s", burst=burst)


@pytest.mark.parametrize("per_key", [{}, {"max_in_flight": 2}], ids=str)
def test_a_burst_without_any_rate_is_rejected(queue, client, per_key):
    if per_key:
        queue.limit(**per_key)
    with pytest.raises(InvalidTask, match="a burst needs a rate_limit"):
        client.limit_key("q", "a", burst=5)


class Model:
    """Both rules of a queue's rate, one task at a time, in units. It knows no clock but `let_pass`."""

    TICK = 1e-9  # orders the keys that have used equal units

    def __init__(self, burst):
        self.burst = self.saved = burst
        self.tasks = {}  # by key: (-priority, arrival, id, cost), sorted
        self.joined = {}  # by key with tasks: the turn at which it has joined the line
        self.places = {}  # by key that has started tasks lately: its earliest next turn
        self.turn, self.arrivals = 0.0, itertools.count()

    def add(self, task_id, key, priority, cost):
        tasks = self.tasks.setdefault(key, [])
        self.turn += self.TICK
        if not tasks or -priority < tasks[0][0]:
            self.joined[key] = self.turn
        elif -priority == tasks[0][0]:
            self.joined[key] = min(self.joined[key], self.turn)
        self.tasks[key] = sorted([*tasks, (-priority, next(self.arrivals), task_id, cost)])

    def let_pass(self, units):
        self.saved = min(self.saved + units, self.burst)

    def first_key(self):
        while True:
            key = min(self.joined, key=lambda key: (self.tasks[key][0][0], self.joined[key]))
            if self.joined[key] >= self.places.get(key, 0):
                return key
            self.joined[key] = self.places[key]

    def pick(self):
        key = self.first_key() if self.joined and self.saved >= 1 else None
        if key is None or self.saved < min(self.tasks[key][0][3], self.burst):
            return None
        *_, task_id, cost = self.tasks[key].pop(0)
        self.saved -= cost
        self.turn = max(self.turn + self.TICK, self.joined[key])
        is_new = key not in self.places
        self.joined[key] = self.places[key] = self.turn + cost
        if is_new:
            self.turn += cost / (len(self.joined) + 1)
        self.places = {key: place for key, place in self.places.items() if place >= self.turn}
        if not self.tasks[key]:
            del self.joined[key]
        return task_id


@pytest.mark.parametrize("burst", [1, 31, 201])
@pytest.mark.parametrize("seed", range(3))
def test_fetches_of_any_size_deliver_what_both_rules_pick_one_by_one(queue, seed, burst):
    """Costs and waits are even, and the burst is odd, so no start depends on a fraction of a unit."""
    chance, model, ids = random.Random(seed * 1000 + burst), Model(burst), itertools.count()
    limit, unit_s = of_queue(rate_limit="100/d", burst=burst), DAY_S / 100
    keys, priorities = ["", "a", "b", "c", "d"][: 2 + seed], [0, 0, 0, 1][: 2 + seed]
    for _ in range(100):
        for _ in range(chance.randrange(3)):
            task = f"t{next(ids)}", chance.choice(keys), chance.choice(priorities), 2 * chance.randint(1, 40)
            model.add(*task)
            queue.add(task[0], key=task[1], priority=task[2], cost=task[3])
            queue.maintain()
        units = 2 * chance.randrange(45)
        model.let_pass(units)
        queue.let_pass(units * unit_s + 1)  # the second covers what the slack adds to the costs
        count = chance.choice([1, 2, 9])
        offered = queue.bench.run(count_startable(queue.queue, limit))
        expected = [*itertools.islice(iter(model.pick, None), count)]
        assert queue.fetch(count, limit=limit) == expected
        assert bool(offered) == bool(expected)
