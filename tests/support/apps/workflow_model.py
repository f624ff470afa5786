"""Random workflows as JSON, the handlers that run them, and the outcomes that they must have."""

import os
import zlib
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache

from chronosd import Chain, Group, SkipRetry, TaskFailed
from chronosd.errors import Sleep
from tests.support.apps.ledger import Ledger

KINDS = {kind: f"{__name__}:{kind}" for kind in ("sync_node", "async_node")}

ledger = cache(Ledger.of_environment)


class Generator:
    """Generates random specifications of workflows. Each task has a unique ``name`` and an ``action``."""

    def __init__(self, random, queues):
        self.random, self.queues, self.count = random, queues, 0
        self.actions = ["value"] * 10 + ["none", "signal", "signal", "fail", "run", "run", "catch"]

    def task(self, depth, action=None):
        self.count += 1
        action = action or self.random.choice(self.actions)
        spec = {"name": f"t{self.count}", "queue": self.random.choice(self.queues), "action": action}
        spec["kind"] = self.random.choice(list(KINDS))
        if action in ("run", "catch"):
            spec["child"] = self.workflow(depth - 1) if depth else {"chain": [self.task(0, "value")]}
            spec["dies"] = self.random.random() < 0.04
        return spec

    def group(self, depth, *, in_chain, has_callback):
        size = self.random.choice([0, 1, 2, 2, 3, 3, 4, 22 if depth == 2 else 1])

        def member():
            inner = depth if size < 20 else 0
            if in_chain or self.random.random() < 0.7:
                return self.task(inner)
            return {"chain": [self.task(inner), self.task(0)]}

        spec = {"members": [member() for _ in range(size)]}
        if has_callback:
            spec |= {"callback": self.task(depth), "allows": self.random.random() < 0.5}
        return spec

    def workflow(self, depth):
        chance = self.random.random
        if chance() < 0.4:
            return self.group(depth, in_chain=False, has_callback=chance() < 0.6)
        links = [
            self.task(depth) if chance() < 0.7 else self.group(depth, in_chain=True, has_callback=True)
            for _ in range(self.random.randint(1, 3))
        ]
        last = [self.group(depth, in_chain=True, has_callback=False)] if chance() < 0.3 else []
        return {"chain": links + last}

    def endless(self):
        """A workflow that never fails, and whose grandchild waits until it is cancelled."""
        spec = self.task(0, "hang")
        for _ in range(2):
            spec = self.task(0, "run") | {"child": {"members": [self.task(0, "value"), spec]}}
        return {"chain": [self.task(0, "value"), spec, self.task(0, "value")]}


def build(spec, retention=None):
    """Builds the `Chain` or `Group` of a specification. Only its last tasks get the retention."""

    def add(method, task, retention, **more):
        method(task["kind"], task, queue=task["queue"], retention=retention, max_retry=100, **more)

    if "chain" in spec:
        chain = Chain()
        for link in spec["chain"]:
            own = retention if link is spec["chain"][-1] else None
            chain.then_group(build(link, own)) if "members" in link else add(chain.then, link, own)
        return chain
    group, own = Group(), None if "callback" in spec else retention
    for member in spec["members"]:
        group.add_chain(build(member, own)) if "chain" in member else add(group.add, member, own)
    if "callback" in spec:
        add(group.on_complete, spec["callback"], retention, allow_failures=spec["allows"])
    return group


def _result(spec, previous, received):
    return None if spec["action"] == "none" else zlib.crc32(repr((spec["name"], previous, received)).encode())


@dataclass
class Expected:
    """The outcome that running a workflow's specification must have."""

    result: object = None
    failures: list = field(default_factory=list)
    """The names of the failing tasks; the workflow's error may name any one of them."""
    names: set = field(default_factory=set)
    """The names of all tasks that run."""


def expect(spec, previous=None):
    if "chain" in spec:
        whole = Expected(previous)
        for link in spec["chain"]:
            if not whole.failures:
                part = expect(link, whole.result)
                whole = Expected(part.result, part.failures, whole.names | part.names)
        return whole
    if "members" in spec:
        members = [expect(member, previous) for member in spec["members"]]
        results, names = [m.result for m in members], {name for m in members for name in m.names}
        failures = [] if spec.get("allows") else [name for m in members for name in m.failures]
        if failures or "callback" not in spec:
            return Expected(None if failures else results, failures, names)
        callback = expect(spec["callback"], results)
        return Expected(callback.result, callback.failures, names | callback.names)
    name, action = spec["name"], spec["action"]
    child = expect(spec["child"]) if "child" in spec else Expected(name if action == "signal" else None)
    if action == "fail" or (child.failures and action == "run"):
        return Expected(None, child.failures or [name], {name} | child.names)
    return Expected(
        _result(spec, previous, "caught" if child.failures else child.result), [], {name} | child.names
    )


def _wait(task):
    """Calls the task's child or waits for its signal, as its specification says; None if it has neither."""
    spec = task.args
    if "child" in spec:
        return task.run("child", build(spec["child"]))
    return task.wait_for("go", timeout="1h") if spec["action"] in ("signal", "hang") else None


@contextmanager
def _running(task):
    spec = task.args
    ledger().write(spec["action"], task.id, task.attempt, spec["name"])
    if spec["action"] == "fail":
        raise SkipRetry(spec["name"])
    try:
        yield
    except TaskFailed:
        if spec["action"] != "catch":
            raise
    except Sleep:
        if spec.get("dies") and task.attempt == 1:  # between the child's enqueueing and the sleep
            os._exit(1)
        raise


def sync_node(task):
    received = "caught"
    with _running(task):
        received = _wait(task)
    return _result(task.args, task.prev_result(), received)


async def async_node(task):
    received = "caught"
    with _running(task):
        waiting = _wait(task)
        received = waiting and await waiting
    return _result(task.args, task.prev_result(), received)
