"""Runs commands of coroutines on a Redis Cluster; see :mod:`chronosd.broker.connection.sync_cluster`."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from time import monotonic
from typing import Any, TypeVar

from chronosd.broker.commands import Command, Confirm, redis_command
from chronosd.broker.connection.async_connection import AsyncConnection
from chronosd.broker.connection.async_runner import AsyncRunner
from chronosd.broker.connection.cluster import Answers, Asked, Nodes, Routing, is_blocking, slot_of
from chronosd.broker.connection.target import Password, Target, no_answer
from chronosd.errors import BrokerError

T = TypeVar("T")

_Call = tuple[AsyncConnection, "asyncio.Future[list[Any]]"]


class AsyncClusterRunner(AsyncRunner):
    """An :class:`AsyncRunner` whose URL names nodes of a cluster, with one connection to each node.

    Errors are those of :class:`~chronosd.broker.connection.sync_cluster.SyncClusterRunner`.

    Args:
        nodes: what another runner knows of the same cluster.
    """

    def __init__(
        self, url: str | Target, password: Password = None, *, nodes: Nodes | None = None, **options: Any
    ) -> None:
        super().__init__(url, password, **options)
        self._nodes = nodes or Nodes(self.target.url, self.timeout_s)
        self._runners: dict[str, AsyncRunner] = {}

    async def run_many(
        self,
        commands: Sequence[Command[Any]],
        *,
        timeout_s: float | None = None,
        resend: bool = True,
        confirm: Confirm | None = None,
    ) -> list[Any]:
        """All commands, in one round trip. Without ``resend``, the caller waits for a stalled node itself."""
        if not commands:
            return []
        until = monotonic() + (self.timeout_s if timeout_s is None else timeout_s)
        wait_until = until if self.is_patient else 0.0
        steps = self._nodes.run(commands, confirm, timeout_s or self.timeout_s, wait_until, resend)
        return await self._drive_nodes(steps, until, waits=self.is_patient and resend)

    async def aclose(self) -> None:
        """Closes the connections; the runner can be used again."""
        for runner in list(self._runners.values()):
            await runner.aclose()

    def for_blocking(self, keys: int) -> Sequence[AsyncRunner]:
        """A runner for each key. All know the nodes from this one."""
        target, name, nodes = self.target, self._client_name, self._nodes
        return [
            AsyncClusterRunner(target, timeout_s=self.timeout_s, client_name=name, nodes=nodes)
            for _ in range(keys)
        ]

    def node_of(self, key: str) -> AsyncRunner:
        """The runner of the node that has a key."""
        slots = self._nodes.slots
        return self._runner(slots.owner(slot_of(key))) if slots.owners else self

    def _runner(self, node: str) -> AsyncRunner:
        if node not in self._runners:
            self._runners[node] = self._alike(self.target.node(node))
        return self._runners[node]

    async def _drive_nodes(self, steps: Routing[T], until: float, waits: bool = False) -> T:
        """``until`` is monotonic; the methods below take instants of the event loop's clock."""
        loop = asyncio.get_running_loop()
        try:
            step = next(steps)
            while True:
                if isinstance(step, dict):
                    deadline = self._nodes.round_trip_deadline(until) if waits else until
                    step = steps.send(await self._exchange(step, loop.time() + deadline - monotonic(), waits))
                else:
                    await asyncio.sleep(step)
                    step = next(steps)
        except StopIteration as end:
            result: T = end.value
            return result

    async def _exchange(self, asked: Asked, until: float, waits: bool) -> Answers:
        answers: Answers = {}
        under_way: dict[str, _Call] = {}
        try:
            for node, commands in asked.items():
                try:
                    under_way[node] = await self._send_to(self._runner(node), commands, until, waits)
                except BrokerError as error:
                    answers[node] = error
            for node, call in under_way.items():
                try:
                    answers[node] = await self._receive_from(node, asked[node], call, until, waits)
                except BrokerError as error:
                    answers[node] = error
        finally:
            # Also those that have failed: asyncio would log the errors that a cancelled caller has not read.
            for _, replies in under_way.values():
                replies.cancel()
        return answers

    async def _send_to(
        self, runner: AsyncRunner, commands: Sequence[Command[Any]], until: float, waits: bool
    ) -> _Call:
        if not runner.is_connected:
            await self._hold_login(until)
        soon = asyncio.get_running_loop().time() + self._nodes.patience_s
        try:
            connection = await runner.connected(min(until, soon))
        except OSError as error:
            raise no_answer(error, runner.target) from error
        self._connection = connection  # whose client_id is asked for
        return connection, connection.ask(commands, until, waits)

    async def _receive_from(
        self, node: str, commands: Sequence[Command[Any]], call: _Call, until: float, waits: bool
    ) -> list[Any]:
        """The results. A node that takes long, and not to wait for work, has to answer others meanwhile."""
        connection, asked = call
        try:
            while not asked.done() and not is_blocking(commands):
                await asyncio.wait((asked,), timeout=self._nodes.patience_s)
                if not asked.done() and not await self._keeps_waiting(node, commands, until, waits):
                    connection.time_out(asked)
            return await connection.results(commands, asked, until)
        except OSError as error:
            raise no_answer(error, self._runner(node).target, maybe_enqueued=True) from error

    async def _hold_login(self, until: float) -> None:
        credentials = self.target.credentials
        credentials.hold(await credentials.aget(until - asyncio.get_running_loop().time()))

    async def _keeps_waiting(
        self, node: str, commands: Sequence[Command[Any]], until: float, waits: bool
    ) -> bool:
        """Whether a node answers soon over another connection, or a patient call waits all the same."""
        other = self._alike(self._runner(node).target)
        try:
            await self._hold_login(until)
            await other.run(redis_command("PING"), timeout_s=self._nodes.patience_s)
            return True
        except BrokerError as error:
            if not waits:
                return False
            decision = self._nodes.keeps_waiting(node, commands, error)
            return await self._drive_nodes(decision, monotonic() + self._nodes.patience_s)
        finally:
            await other.aclose()
