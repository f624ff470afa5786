"""Many queues in varied states, written quickly to a server of any kind."""

import time
from collections.abc import Callable, Sequence
from typing import Any

from chronosd import Inspector
from chronosd.broker import server
from chronosd.broker.commands import Command, redis_command, send_all
from chronosd.broker.keys import GROUP, QueueKeys
from chronosd.broker.message import Message, encode
from chronosd.broker.tasks import consume
from chronosd.task import State

KIND = "mail:send"
DAEMON = "here-1"


class ManyQueues:
    """The queues ``q000``, ``q001`` and so on, which are registered and have a consumer group."""

    def __init__(self, inspector: Inspector, count: int) -> None:
        self.inspector = inspector
        self.runner, self.namespace = inspector.core.dispatcher.runner, inspector.core.namespace
        self.names = [f"q{number:03}" for number in range(count)]
        self.queues = [self.namespace.queue(name) for name in self.names]
        self.send(redis_command("SADD", self.namespace.queues, *self.names))
        self.send(*map(consume.create_group, self.queues))

    def send(self, *commands: Command[Any]) -> list[Any]:
        return self.runner.drive(send_all(commands))

    def announce(self, name: str = DAEMON) -> None:
        """Announces a daemon that serves all queues. The announcement lasts an hour, for busy machines."""
        key, limits = self.namespace.daemons, dict.fromkeys(self.names)
        self.send(server.announce(self.namespace, name, 30, self.names, limits=limits))
        (members,) = self.send(redis_command("ZRANGE", key, 0, -1))
        self.send(*(redis_command("ZADD", key, time.time() + 3600, member) for member in members))

    def add(self, queue: QueueKeys, state: State, count: int, **changes: Any) -> None:
        """Stores tasks. Pending and active ones have waited for an hour; add the active ones first."""
        now, commands = time.time(), []
        values: dict[str, Any] = {"kind": KIND, "payload": b'{"n":1}', "queue": queue.name} | changes
        for number in range(count):
            task_id = f"{state.label}{number}"
            message = encode(Message(task_id, **values), state)
            commands.append(redis_command("HSET", queue.task(task_id), "msg", message, "state", int(state)))
            if state in (State.PENDING, State.ACTIVE):
                entry = f"{int(now - 3600) * 1000 + (state is State.PENDING)}-{number}"
                commands.append(redis_command("XADD", queue.stream, entry, "task_id", task_id))
            else:
                at = now - 3600 if state is State.ARCHIVED else now + 3600
                commands.append(redis_command("ZADD", queue.set_of(state), at, task_id))
        if state is State.ACTIVE:
            read = ("GROUP", GROUP, f"{DAEMON}-0.1", "COUNT", count, "STREAMS", queue.stream, ">")
            commands.append(redis_command("XREADGROUP", *read))
        self.send(*commands)

    def backlog(self, queue: QueueKeys, count: int) -> None:
        self.add(queue, State.ACTIVE, 2)
        self.add(queue, State.PENDING, count)

    def retries(self, queue: QueueKeys, count: int) -> None:
        self.add(queue, State.RETRY, count, retried=4, max_retry=25, last_err="ValueError: no such user")

    def dead_letters(self, queue: QueueKeys, count: int) -> None:
        self.add(queue, State.ARCHIVED, count, retried=3, max_retry=3, last_err="KeyError: 'address'")

    def pause(self, queue: QueueKeys, count: int) -> None:
        self.add(queue, State.SCHEDULED, count)
        self.inspector.pause(queue.name)

    def paused_key(self, queue: QueueKeys, count: int) -> None:
        self.inspector.pause_key(queue.name, "tenant")

    def stored_schedule(self, queue: QueueKeys, count: int) -> None:
        self.inspector.schedule(f"of-{queue.name}", KIND, every="1h", queue=queue.name)

    @property
    def states(self) -> Sequence[Callable[[QueueKeys, int], None]]:
        """Functions that each put a queue into a typical state, given the queue and a number of tasks."""
        return (
            self.backlog,
            self.retries,
            self.dead_letters,
            self.pause,
            self.paused_key,
            self.stored_schedule,
        )

    def mix(self, count: int) -> None:
        """Gives the queues the `states` in turn, and announces a daemon."""
        self.announce()
        for number, queue in enumerate(self.queues):
            self.states[number % len(self.states)](queue, count)
