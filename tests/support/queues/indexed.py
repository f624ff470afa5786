"""A queue with keys and priorities on a real server, driven as workers and a supervisor drive it."""

from typing import Any

from chronosd.broker.key_limits import KeyLimit, KeyLimits
from chronosd.broker.tasks import consume, enqueue, finish
from chronosd.broker.tasks.consume import Fetched
from chronosd.broker.tasks.holds import end_holds, hold_scope, hold_tasks, pause_kind
from chronosd.broker.tasks.index import Maintained, maintain_index, store_key_limits
from chronosd.broker.tasks.options import Flow
from tests.support.queues.bench import Bench


class Indexed:
    """Drives a queue that has an index.

    A task's key is the first character of its id: ``a1`` has the key ``a``. An id that begins with ``_`` has
    no key.
    """

    def __init__(self, bench: Bench) -> None:
        self.bench, self.queue, self.redis = bench, bench.queue, bench.redis
        self.running: dict[str, Fetched] = {}
        self._ended: list[bytes] = []
        bench.group()

    def limit(self, per_kind: dict[str, KeyLimit] | None = None, **per_key: Any) -> None:
        limits = KeyLimits(KeyLimit(**per_key) if per_key else None, per_kind or {})
        self.bench.run(store_key_limits(self.queue, limits, may_replace=True))

    def add(self, *ids: str, kind: str = "mail:send", **options: Any) -> None:
        for start in range(0, len(ids), 500):
            tasks = [
                self.bench.new(task_id, kind=kind)._replace(
                    flow=Flow(**{"key": task_id[0].strip("_")} | options)
                )
                for task_id in ids[start : start + 500]
            ]
            assert set(self.bench.run(enqueue.enqueue(self.queue, tasks))) == {"pending"}

    def deliver(self, count: int = 100, **options: Any) -> consume.Delivery:
        """Fetches tasks, and releases the key slots of the tasks that have ended since the last fetch."""
        ended, self._ended = self._ended, []
        delivery = self.bench.run(consume.fetch(self.queue, "c1", count, ended=ended, **options))
        self.running |= {task.task_id: task for task in delivery.tasks}
        return delivery

    def fetch(self, count: int = 100, **options: Any) -> list[str]:
        return [task.task_id for task in self.deliver(count, **options).tasks]

    def end(self, task_id: str) -> Fetched:
        """Removes a task from ``running``, and returns its run. The next fetch releases its key slot."""
        run = self.running.pop(task_id)
        if run.flow.slot:
            self._ended.append(run.flow.slot)
        return run

    def done(self, *ids: str) -> None:
        assert self.bench.done(*map(self.end, ids)) == []

    def retry(self, task_id: str, delay_s: float = 0.0) -> None:
        run = self.end(task_id)
        move = finish.Retried(run.entry, task_id, self.bench.stored(task_id), delay_s)
        self.bench.run(finish.retry(self.queue, [move]))

    def hold(self, kind: str, key: str | None = None, duration_s: float = 600, task_id: str = "x") -> None:
        """Holds tasks, as a worker does after the task ``task_id`` has raised `RateLimited`."""
        facts: dict[str, Any] = {"reason": "429", "task_id": task_id, "delay_s": duration_s}
        self.bench.run(hold_tasks(self.queue, hold_scope(kind, key), duration_s, **facts))

    def let_pass(self, seconds: float, *keys: str) -> None:
        """Moves the rate limits of the queue and of these keys back, as if ``seconds`` had passed."""
        redis: Any = self.redis
        for rate in (self.queue.rate, *map(self.queue.key_rate, keys)):
            if stored := redis.get(rate):
                due_us, point, units = stored.decode().partition(".")
                redis.set(rate, f"{int(due_us) - round(seconds * 1e6)}{point}{units}", keepttl=True)
        for key in keys:
            redis.zadd(self.queue.throttled, {key: -round(seconds * 1e6)}, xx=True, incr=True)

    def end_holds(self) -> bool:
        return self.bench.runner.drive(end_holds(self.queue))

    def pause_kind(self, kind: str, is_paused: bool = True) -> bool:
        return self.bench.runner.drive(pause_kind(self.queue, kind, is_paused))

    def maintain(self) -> Maintained | None:
        """Runs maintenance passes until the index has caught up.

        Returns the result of the first pass that rebuilt the index, or else of the last pass.
        """
        states = [self.bench.run(maintain_index(self.queue))]
        while states[-1] is not None and states[-1].is_behind:
            states.append(self.bench.run(maintain_index(self.queue, checked=states[-1].checked)))
        return next((state for state in states if state and state.is_rebuilt), states[-1])

    def drain(self) -> list[str]:
        """Runs all tasks that can start, one at a time."""
        order = []
        while found := self.fetch(1):
            order += found
            self.done(*found)
        return order

    @property
    def index_keys(self) -> list[str]:
        queue = self.queue
        sets = (queue.waiting, queue.keys, queue.slots, queue.throttled, queue.returned, queue.turns)
        return [queue.flow, *sets]
