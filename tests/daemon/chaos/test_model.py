"""Declarations, workflows, limits of one key and stored schedules hold together, on two daemons with kills.

A seeded series of calls to the public API builds a model of what must and must not happen. The model is then
compared with what the handlers did. No check depends on timing, and a seed repeats the calls but not their
interleaving with the workers. ``--model-steps 3000 --model-seed 7`` makes a longer run with other calls.
"""

import contextlib
import json
import os
import random
import signal
import time
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import count, groupby, pairwise

import pytest

from chronosd import Chain, Client, Group, Inspector, State, TaskNotFound
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

CONFIG = {
    "workers": 2,
    "declarations": True,
    "handlers": ["tests.support.apps.model_handlers"],
    "queues": {
        "ordered": {"per_key": {"ordered": True}},
        "limited": {"per_key": {"max_in_flight": 2}},
        "free": {},
    },
    "schedules": {
        "tick": {"every": "1s", "kind": "ordered", "queue": "ordered", "args": {"name": "tick", "key": "a"}}
    },
    "max_crashes": 1000,
    "retry": {"base": "10ms", "cap": "50ms"},
    "log": {"format": "json"},
}
QUEUES = tuple(CONFIG["queues"])
KEYS = ("a", "b", "c")
WIDEST = 3
"""The highest limit that a key is given."""
STEP_S = 0.02
"""The pace of the calls."""
NEVER = float("inf")

PERMANENT = {"queues", "kinds", "daemons", "actions", "schedules", "sched", "flow"}
"""Keys that belong to no task. ``sched`` and ``flow`` hold the schedule and the limits of the file."""
EXPIRING = {"call", "daemon", "stopped", "followed", "pdedup", "probe", "outcome", "latest", "cancelled"}
EMPTY = {"stream", "follow_ups"}

now = time.monotonic_ns


@dataclass
class Planned:
    """A task that was enqueued, or that is part of a workflow."""

    name: str
    queue: str
    key: str | None
    does: str = ""
    after: list[Planned] = field(default_factory=list)
    """It must not start before these have ended."""
    tolerates: bool = False
    """It is a callback with ``allow_failures``; ``after`` has the last task of each member."""
    is_optional: bool = False
    """It may expire, be replaced or be cancelled."""
    forbidden_from: float = NEVER
    """No attempt may begin after this instant."""
    is_repeated: bool = False
    """Its name belongs to several tasks."""

    @property
    def must_succeed(self):
        is_reached = self.tolerates or all(earlier.must_succeed for earlier in self.after)
        return is_reached and not self.is_optional and self.does != "die"


@dataclass
class Attempt:
    """What a handler did. Instants are monotonic nanoseconds."""

    name: str
    id: str
    queue: str
    key: str | None
    failures: list[int] | None
    pid: int
    began: int
    left: int
    ended: int = 0


class Model:
    """Makes the calls, and keeps what they promise."""

    def __init__(self, client, daemons, seed):
        self.client, self.daemons, self.random = client, daemons, random.Random(seed)
        self.tasks = {"tick": Planned("tick", "ordered", "a", is_repeated=True)}
        self.in_order = defaultdict(list)
        """By key, the tasks that were enqueued directly to the ordered queue."""
        self.singles, self.workflows, self.debounced = [], [], {}
        self.cancelled = 0
        self.held = set()
        """The ids of the tasks that were active when their workflow had been cancelled."""
        self.paused_at, self.pauses = {}, []
        self.limits = {key: [[2, 0, NEVER]] for key in KEYS}
        """By key, each limit with the instants between which it certainly applied."""
        self.schedules = {}
        self.killed_at = {}
        self._numbers = count()

    def run(self, steps):
        weights = {
            self.enqueue: 6,
            self.debounce: 2,
            self.chain: 4,
            self.group: 4,
            self.cancel: 1,
            self.cancel_workflow: 2,
            self.limit_key: 1,
            self.pause_or_resume_key: 2,
            self.change_schedule: 1,
        }
        for step in range(1, steps + 1):
            self.random.choices(list(weights), list(weights.values()))[0]()
            if step % 200 == 100:
                self.kill_daemon()
            elif step % 25 == 0:
                self.kill_worker()
            time.sleep(STEP_S)

    def plan(self, after=(), *, queue=None, does=None):
        """A task, and the words that enqueue it by name. Its queue and retries come from its declaration."""
        queue, key = queue or self.random.choice(QUEUES), self.random.choice(KEYS)
        if does is None:
            does = self.random.choices(
                ["", "fail", "sleep", "back off", "enqueue", "die"], [12, 2, 2, 1, 1, 1]
            )[0]
        task = Planned(f"t{next(self._numbers)}", queue, None if queue == "free" else key, does, list(after))
        self.tasks[task.name] = task
        if does == "enqueue":
            child = Planned(f"{task.name}/child", "ordered", "children", is_optional=True, is_repeated=True)
            self.tasks[child.name] = child
        return task, (queue, {"name": task.name, "key": key, "does": does}), {"key": task.key}

    def enqueue(self):
        planned = [self.plan() for _ in range(self.random.randint(1, 4))]
        infos = self.client.enqueue_many([(*words, options) for _, words, options in planned])
        for (task, _, _), info in zip(planned, infos, strict=True):
            self.singles.append((task, info))
            if task.queue == "ordered":
                self.in_order[task.key].append(task)

    def debounce(self):
        task, (_, args), options = self.plan(queue="limited", does="")
        if task.key in self.debounced:
            self.debounced[task.key].is_optional = True
        self.debounced[task.key] = task
        self.client.enqueue("merged", args, debounce_key="all", **options)

    def links(self, chain, length, after=()):
        tasks = []
        for _ in range(length):
            task, words, options = self.plan(tasks[-1:] or after)
            if task.queue != "ordered":
                options["priority"] = self.random.randint(-2, 2)
            chain.then(*words, **options)
            tasks.append(task)
        return tasks

    def members(self, group, after=(), *, has_chains=False):
        tasks, last, tolerates = [], [], self.random.random() < 0.6
        for _ in range(self.random.randint(1, 4)):
            if has_chains and self.random.random() < 0.3:
                tasks += self.links(chain := Chain(), 2)
                group.add_chain(chain)
            else:
                task, words, options = self.plan(after)
                task.is_optional = tolerates and self.random.random() < 0.2
                group.add(*words, **options, expires="30ms" if task.is_optional else None)
                tasks.append(task)
            last.append(tasks[-1])
        callback, words, options = self.plan(last, does="report")
        callback.tolerates = tolerates
        if not all(task.must_succeed for task in after):
            callback.is_optional = True  # the group never begins
        group.on_complete(*words, **options, allow_failures=tolerates)
        return [*tasks, callback]

    def chain(self):
        tasks = self.links(chain := Chain(), self.random.randint(1, 4))
        if self.random.random() < 0.4:
            tasks += self.members(group := Group(), tasks[-1:])
            tasks += self.links(chain.then_group(group), 1, tasks[-1:])
        self.workflows.append((self.client.enqueue_chain(chain).last_id, tasks))

    def group(self):
        tasks = self.members(group := Group(), has_chains=True)
        self.workflows.append((self.client.enqueue_group(group).callback_id, tasks))

    def cancel(self):
        if self.singles:
            task, info = self.singles.pop()
            with contextlib.suppress(TaskNotFound):
                self.client.cancel(info)
                task.is_optional = True
                if self.client.status(info).state is not State.ACTIVE:
                    task.forbidden_from = now()

    def cancel_workflow(self):
        """Afterwards only the tasks that a worker already holds may start."""
        if not self.workflows:
            return
        any_id, tasks = self.workflows.pop()
        try:
            self.client.cancel_workflow(any_id)
            workflow = self.client.workflow(any_id)
        except TaskNotFound:
            return  # it has finished, which the checks confirm
        if workflow.state == "cancelled":
            self.cancelled += 1
            active, at = {part.id for part in workflow.tasks if part.state == "active"}, now()
            for task in tasks:
                task.is_optional, task.forbidden_from = True, at
            self.held |= active

    def limit_key(self):
        key, most = self.random.choice(KEYS), self.random.choice([1, None, WIDEST])
        self.limits[key][-1][2] = now()
        self.client.limit_key("limited", key, max_in_flight=most)
        self.limits[key].append([most or 2, now(), NEVER])

    def pause_or_resume_key(self):
        line = self.random.choice(["ordered", "limited"]), self.random.choice(KEYS)
        if self.paused_at:
            self.resume_keys()
        else:
            self.client.pause_key(*line)
            self.paused_at[line] = now()

    def resume_keys(self):
        while self.paused_at:
            line, since = self.paused_at.popitem()
            self.pauses.append((line, since, now()))
            assert self.client.resume_key(*line)

    def change_schedule(self):
        """Stores, moves, pauses or resumes a schedule. While paused, it has a task that must never start."""
        name = f"stored{self.random.randrange(3)}"
        earlier = self.schedules.get(name)
        pauses = earlier is not None and earlier.forbidden_from == NEVER and self.random.random() < 0.6
        task, words, options = self.plan(does="")
        task.is_repeated, task.is_optional = True, pauses
        if earlier is not None:
            earlier.is_optional = True
        if pauses:
            assert self.client.pause_schedule(name)
            task.forbidden_from = 0
        assert self.client.schedule(name, *words, every="1s", misfire="fire_once", **options)
        if not pauses:
            self.client.resume_schedule(name)
        self.schedules[name] = task

    def kill_worker(self):
        def working():
            living = {pid for one in self.daemons for pid in one.worker_pids()} - self.killed_at.keys()
            starts = [entry for one in self.daemons for entry in one.ledger.entries("start")]
            return [entry.pid for entry in sorted(starts, key=lambda e: e.at_ns) if entry.pid in living]

        pid = wait_until(working, what="a worker that has started a task")[-1]
        self.killed_at[pid] = now()
        os.kill(pid, signal.SIGKILL)

    def kill_daemon(self):
        one, at = self.random.choice(self.daemons), now()
        one.kill()
        self.killed_at = {entry.pid: at for entry in one.ledger.entries()} | self.killed_at
        one.start(wait=False)

    def attempts(self):
        """In the order of their starts. An attempt that was killed lasted at least until the signal."""
        found, latest = [], {}
        for entry in (entry for one in self.daemons for entry in one.ledger.entries()):
            if entry.what == "start":
                left = self.killed_at.get(entry.pid, 0)
                found.append(Attempt(entry.id, *json.loads(entry.note), entry.pid, entry.at_ns, left))
                latest[found[-1].id, entry.pid] = found[-1]
            else:
                setattr(
                    latest[entry.note, entry.pid], "left" if entry.what == "left" else "ended", entry.at_ns
                )
        return sorted(found, key=lambda attempt: attempt.began)

    def missing(self):
        ended = {name for one in self.daemons for name in one.ledger.ends()}
        expected = {task.name for task in self.tasks.values() if task.must_succeed}
        return (expected | {f"{name}/child" for name in ended} & self.tasks.keys()) - ended


def grouped(attempts, key):
    groups = defaultdict(list)
    for attempt in attempts:
        groups[key(attempt)].append(attempt)
    return groups


def assert_options_and_cancellations_hold(model, attempts):
    for attempt in attempts:
        task = model.tasks[attempt.name]
        assert (attempt.queue, attempt.key or None) == (task.queue, task.key), attempt
        if attempt.began > task.forbidden_from:
            assert attempt.id in model.held, f"started behind a cancellation or a pause: {attempt}"
            model.held.remove(attempt.id)


def assert_only_kills_repeat_tasks(model, attempts):
    for name, of_name in grouped(attempts, lambda attempt: attempt.name).items():
        assert model.tasks[name].is_repeated or len({attempt.id for attempt in of_name}) == 1, of_name
    for of_task in grouped(attempts, lambda attempt: (attempt.id, attempt.name)).values():
        assert all(attempt.pid in model.killed_at for attempt in of_task[:-1] if attempt.ended), of_task


def assert_workflows_keep_their_order(model, attempts):
    ended = {attempt.name: attempt.ended for attempt in reversed(attempts) if attempt.ended}
    last_began = {attempt.name: attempt.began for attempt in attempts}
    for attempt in attempts:
        task = model.tasks[attempt.name]
        failures = attempt.failures or []
        assert task.tolerates or not failures, attempt
        for index, earlier in enumerate(task.after):
            assert last_began.get(earlier.name, 0) < attempt.began, (earlier, attempt)
            if index in failures:
                assert not earlier.must_succeed, (earlier, attempt)
            else:
                assert ended.get(earlier.name, NEVER) < attempt.began, (earlier, attempt)


def assert_ordered_keys_keep_their_order(model, attempts):
    ordered = [attempt for attempt in attempts if attempt.queue == "ordered"]
    for key, of_key in grouped(ordered, lambda attempt: attempt.key).items():
        for first, second in pairwise(of_key):
            assert first.left <= second.began, (first, second)
        turns = [name for (_, name), _ in groupby(of_key, lambda attempt: (attempt.id, attempt.name))]
        once = [name for name in turns if not model.tasks[name].is_repeated]
        assert len(once) == len(set(once)), (
            f"a task of key {key} ran between the attempts of another: {turns}"
        )
        enqueued = [task.name for task in model.in_order[key] if task.name in turns]
        assert [name for name in turns if name in enqueued] == enqueued


def assert_limits_and_pauses_hold(model, attempts):
    """Tasks that were delivered before a change may start after it: at most as many as the key may have."""
    lines = grouped(attempts, lambda attempt: (attempt.queue, attempt.key))
    for line, since, until in model.pauses:
        late = [attempt for attempt in lines[line] if since < attempt.began < until]
        assert len(late) <= (1 if line[0] == "ordered" else WIDEST), (line, late)
    for key, limits in model.limits.items():
        running, loads = [], []
        for attempt in lines["limited", key]:
            running = [*(other for other in running if other.left > attempt.began), attempt]
            assert len(running) <= WIDEST, running
            loads.append((attempt.began, len(running)))
        for most, since, until in limits:
            excess = [at for at, load in loads if since < at < until and load > most]
            assert len(excess) <= (WIDEST if since else 0), (key, most, excess)


def keys_left(servers, namespace):
    left = []
    for redis in servers:
        for key in redis.scan_iter(f"{namespace}:*", count=1000):
            word = key.decode().removeprefix(f"{namespace}:").rpartition("}:")[2].partition(":")[0]
            is_harmless = (
                word in PERMANENT
                or (word in EXPIRING and redis.ttl(key) != -1)
                or (word in EMPTY and not redis.xlen(key))
            )
            left += [] if is_harmless else [key]
    return left


def wait_for_none(things, what):
    try:
        wait_until(lambda: not things(), what=what)
    except AssertionError as error:
        raise AssertionError(f"{what}: {things()}") from error


@pytest.mark.slow
@pytest.mark.parametrize("topology", ["server", "cluster"])
def test_the_features_hold_together(topology, daemon, namespace, request):
    backend = request.getfixturevalue(topology)
    seed, steps = map(request.config.getoption, ("--model-seed", "--model-steps"))
    daemons = [daemon(redis_url=backend.url, config=CONFIG).start(wait=False) for _ in range(2)]
    with contextlib.ExitStack() as stack:
        nodes = backend.nodes if topology == "cluster" else ()
        servers = [node.redis for node in nodes] or [stack.enter_context(connect(backend.url))]
        client = stack.enter_context(
            Client(backend.url, namespace=namespace, timeout=LONG_S, declarations=True)
        )
        inspector = stack.enter_context(Inspector(backend.url, namespace=namespace, timeout=LONG_S))
        for one in daemons:
            one.wait_notified("READY=1")
        wait_until(lambda: any(redis.keys(f"{namespace}:kinds") for redis in servers), what="declarations")
        model = Model(client, daemons, seed)

        model.run(steps)
        model.resume_keys()
        wait_for_none(model.missing, "tasks that have not succeeded")
        for name in model.schedules:
            assert client.unschedule(name)
        assert client.pause_schedule("tick")

        def unfinished():
            stats = map(inspector.queue_stats, QUEUES)
            return [one for one in stats if one.pending or one.active or one.scheduled or one.retry]

        def running():
            states = {}
            for any_id, _ in model.workflows:
                with contextlib.suppress(TaskNotFound):
                    states[any_id] = client.workflow(any_id).state
            return [any_id for any_id, state in states.items() if state == "running"]

        wait_for_none(lambda: running() or unfinished(), "unfinished work")
        while model.workflows:
            model.cancel_workflow()  # those that dead letters block
        for key in KEYS:
            client.limit_key("limited", key)

        def left():
            for queue in QUEUES:
                for task in inspector.list_tasks(queue, State.ARCHIVED).tasks:
                    inspector.delete_task(task.id, queue)
            return [key for key in keys_left(servers, namespace) if not key.endswith(b":held:tick")]

        wait_for_none(left, "keys in Redis")
        for one in daemons:
            one.wait_notified("READY=1")
            assert one.stop() == 0
            assert not [line for line in one.maintenance_errors() if "timed out" not in line["error"]]
        assert client.resume_schedule("tick")
        assert not keys_left(servers, namespace)

    attempts = model.attempts()
    assert not model.missing()
    assert_options_and_cancellations_hold(model, attempts)
    assert_only_kills_repeat_tasks(model, attempts)
    assert_workflows_keep_their_order(model, attempts)
    assert_ordered_keys_keep_their_order(model, attempts)
    assert_limits_and_pauses_hold(model, attempts)
    print(
        f"seed {seed}: {len(model.tasks)} tasks, {len(attempts)} attempts,"
        f" {len(model.killed_at)} killed workers, {model.cancelled} cancelled workflows,"
        f" {len(model.pauses)} pauses"
    )
