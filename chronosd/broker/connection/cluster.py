"""Which node of a Redis Cluster has which keys, and which nodes do not answer. Makes no calls itself.

A hash slot that moves to another node does so key by key. A script would find some of its keys gone, and take
tasks for deleted. So every script is given one more key, which never exists: because a key is missing, the
server refuses the script for as long as the hash slot is on its way.

A node that does not answer PING in time has stalled. The daemon then fails its commands, and serves the other
nodes. A client instead waits for the stalled node until its deadline, as it would for a single server. A
request that it has sent stays open meanwhile, because the node will execute it when it continues, and a
second copy would get a wrong answer, such as "no such task" for a cancellation.

The runners measure that time so that a task which blocks their thread does not use it up.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from time import monotonic
from typing import Any, NamedTuple, TypeVar

from chronosd.broker.commands import Command, Confirm, Need, redis_command, text
from chronosd.broker.connection.target import node_url, node_urls
from chronosd.config.redis_url import servers_of
from chronosd.errors import BrokerError, BrokerUnavailable, ErrorClass

T = TypeVar("T")

SILENT_S = 0.25
"""After so long without a reply, and the time of a few round trips, a node is asked whether it is there."""

FIRST_S = 1.0
"""The same as long as the time of a round trip is unknown."""

BACKOFF_S = 0.5
"""For so long a node that does not answer is not asked again: commands for other nodes would wait too."""

_PAUSE_S = 0.05
"""Between the attempts of a call that waits for a stalled node."""

_SAME_STALL_S = 5.0
"""Failures of a node that are further apart are separate stalls: it may have recovered in between."""

MOVING = "these keys are being moved to another node of the cluster"

_WITHOUT_KEY = frozenset(
    ("ACL", "CLIENT", "CLUSTER", "DISCARD", "ECHO", "INFO", "MULTI", "PING", "SCRIPT", "TIME")
)
_FOR_ANY_NODE = ("INFO", "TIME")


@dataclass(frozen=True, slots=True)
class SlotMap:
    """The reply to CLUSTER SLOTS. Nodes are named by their URLs."""

    starts: list[int] = field(default_factory=list)
    """The first hash slots of all ranges, ascending."""
    owners: list[str] = field(default_factory=list)
    """The primary of each range."""
    replicas: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, reply: Any, url: str, asked: str) -> SlotMap:
        """``asked`` is the URL of the node that has replied."""
        ((asked_host, _),) = servers_of(asked, 0)

        def node(host: bytes | None, port: int, *_: Any) -> str:
            if host == b"":  # a node that has met no other does not know its own address
                return asked
            # an unknown endpoint means the host that was asked, with the node's port
            return node_url(url, text(host).strip("?") or asked_host, port)

        slots = cls()
        for first, _, primary, *replicas in sorted(reply, key=lambda row: int(row[0])):
            slots.starts.append(first)
            slots.owners.append(node(*primary))
            slots.replicas.extend(node(*replica) for replica in replicas)
        return slots

    def owner(self, slot: int) -> str:
        """The primary that has a hash slot. For one that has none it is another node, which says so."""
        return self.owners[bisect_right(self.starts, slot) - 1]

    @property
    def primaries(self) -> list[str]:
        """Every node that has hash slots."""
        return sorted(set(self.owners))


class _SilentNode(NamedTuple):
    """A node that does not answer."""

    until: float
    """It is not asked before this instant."""
    error: str
    """The error of the call that noticed it."""
    stalled_at: float | None = None
    """When it first timed out; None for other errors, such as a refused connection."""


_ANSWERS = _SilentNode(0.0, "")


class _Part(NamedTuple):
    """What one node is asked."""

    indexes: list[int]
    """Where the results go."""
    commands: list[Command[Any]]


Asked = dict[str, list[Command[Any]]]
"""What every node is asked, by its URL; all at once."""

Answers = dict[str, list[Any] | BrokerError]
"""The results by node, or why there are none. A node that was not asked is left out."""

Routing = Generator[Asked | float, Answers, T]
"""A call on a cluster: yields what to ask, or the seconds to pause."""


class Nodes:
    """What a runner knows of the nodes.

    Args:
        url: of the cluster.
        timeout_s: how long a call may take.
    """

    def __init__(self, url: str, timeout_s: float) -> None:
        self._url = url
        self._timeout_s = timeout_s
        self._known = dict.fromkeys(node_urls(url))
        self._silent: dict[str, _SilentNode] = {}
        self._source = ""
        """The node that has given the map."""
        self._suspicion: Counter[str] = Counter()
        """Highest for the node that, or whose map, last led to CLUSTERDOWN: it may be cut off."""
        self._is_stale = True
        self.slots = SlotMap()
        self.stall_timeout_s = min(FIRST_S, timeout_s / (len(self._known) + 1))
        """How long to wait for a reply before the node is asked whether it is there."""

    def run(
        self,
        commands: Sequence[Command[Any]],
        confirm: Confirm | None = None,
        timeout_s: float = 0.0,
        wait_until: float = 0.0,
        resend: bool = True,
    ) -> Routing[list[Any]]:
        """Finds out what to ask of which node; returns for each command its result or its BrokerError.

        What a node refuses because the hash slot has moved is sent to the other node. So is a command
        that any node can answer, if its node does not.

        Args:
            wait_until: the monotonic time until which the call waits for stalled nodes.
            resend: False if the caller sends unanswered commands again itself; only the map is awaited then.

        Raises BrokerError if no node answers.
        """
        results = yield from self._ask(commands, confirm, timeout_s, wait_until, resend)
        if moved := self._review(results):
            again = yield from self._ask([commands[i] for i in moved], confirm, timeout_s, wait_until, resend)
            self._review(again)
            for i, result in zip(moved, again, strict=True):
                results[i] = result
        keyless = [i for i, command in enumerate(commands) if command.words[0] in _FOR_ANY_NODE]
        for _ in self.slots.primaries if keyless else ():
            failed = [i for i in keyless if isinstance(results[i], BrokerUnavailable)]
            if not failed or self._is_in_backoff(self._any_primary()):
                break
            again = yield from self._ask([commands[i] for i in failed], None, timeout_s, wait_until, resend)
            self._review(again)
            for i, result in zip(failed, again, strict=True):
                results[i] = result
        return results

    @property
    def unavailable(self) -> list[str]:
        """The error of each primary that did not answer when it was last asked."""
        return [error for node in self.slots.primaries if (error := self._silent.get(node, _ANSWERS).error)]

    def _any_primary(self) -> str:
        """The first that answers, so that times come from one clock; else the one that failed first."""
        return min(self.slots.owners, key=lambda node: self._silent.get(node, _ANSWERS).until)

    def read_slots(self, wait_until: float = 0.0) -> Routing[None]:
        """Reads the map, if the one that is known may be old.

        If no node answers but some have only stalled, tries again until the monotonic time ``wait_until``.
        """
        while self._is_stale:
            try:
                yield from self._ask_for_slots(wait_until or math.inf)
                return
            except BrokerUnavailable as error:
                has_stalled = _is_timeout(error) or any(map(self.has_stalled, self._known))
                if not has_stalled or monotonic() + _PAUSE_S >= wait_until:
                    raise
            yield _PAUSE_S

    def _ask_for_slots(self, until: float) -> Routing[None]:
        """Asks one node after the other; after the monotonic time ``until``, no further one."""
        error: BrokerError = BrokerUnavailable("no node of the cluster has any slots yet")
        known = sorted(self._known, key=lambda node: (self._suspicion[node], node in self._silent))
        for node in [node for node in known if not self._is_in_backoff(node)] or known:
            asked_at = monotonic()
            answer = (yield {node: [redis_command("CLUSTER", "SLOTS")]})[node]
            reply = answer if isinstance(answer, BrokerError) else answer[0]
            if isinstance(reply, BrokerError):
                error = reply
                self._lost(node, reply)
                if monotonic() >= until:
                    break
            elif reply:
                self._learn(SlotMap.read(reply, self._url, node), monotonic() - asked_at)
                self._silent.pop(node, None)
                self._source = node
                return
        raise error

    def keeps_waiting(self, node: str, commands: Sequence[Command[Any]], error: BrokerError) -> Routing[bool]:
        """Whether a call that waits for a stalled node leaves its request open: not after a failover."""
        if not self._is_awaited(self._lost(node, error), commands):
            return False
        yield from self._poll_for_failover()
        return node in self.slots.owners

    def _poll_for_failover(self) -> Routing[None]:
        """Asks one node for the map. If that fails, the known map stays, and the call keeps waiting."""
        if self._is_stale:
            with suppress(BrokerError):
                yield from self._ask_for_slots(until=0.0)

    def _is_awaited(self, silent: _SilentNode, commands: Sequence[Command[Any]]) -> bool:
        """Whether a node has stalled, and a waiting call needs replies that no other node can give."""
        if silent.stalled_at is None:
            return False
        needs = {command.need for command in commands if command.words[0] not in ("CLUSTER", *_FOR_ANY_NODE)}
        is_recent = monotonic() < silent.stalled_at + self._timeout_s
        return Need.REQUIRED in needs or (Need.PARTIAL in needs and is_recent)

    def _to_resend(self, node: str, part: _Part, silent: _SilentNode, *, was_sent: bool) -> list[int]:
        """The indexes of the unanswered commands that a call resends if it waits for a stalled node.

        The node may yet execute those that it was sent, so they go only to a node that has replaced it.
        """
        if silent.stalled_at is None:
            return []
        is_replaced = node not in self.slots.owners
        is_safe = not was_sent or (is_replaced and all(command.repeatable for command in part.commands))
        if is_safe and self._is_awaited(silent, part.commands):
            return part.indexes
        indexed = zip(part.indexes, part.commands, strict=True)
        return [index for index, command in indexed if command.words[0] in _FOR_ANY_NODE]

    def has_stalled(self, node: str) -> bool:
        """Whether a node timed out when it was last asked."""
        return self._silent.get(node, _ANSWERS).stalled_at is not None

    def round_trip_deadline(self, until: float) -> float:
        """The deadline of the next round trip, for a call that waits for a stalled node.

        After one node has used up its time, the others must not seem stalled too.
        """
        return max(until, monotonic() + min(self.stall_timeout_s, self._timeout_s))

    def _learn(self, slots: SlotMap, took_s: float) -> None:
        if not self.slots.owners:
            # It took several round trips, and perhaps pauses of this process, which must not count for ever.
            self.stall_timeout_s = SILENT_S + min(took_s, FIRST_S)
        self.slots, self._is_stale = slots, False
        # those of the URL later: they may have left the cluster
        self._known = dict.fromkeys((*slots.owners, *self._known, *slots.replicas))

    def _suspect(self, node: str) -> None:
        """The cluster may be healthy without this node: others are asked for the map."""
        self._is_stale = True
        self._suspicion[node] = self._suspicion[self._source] = max(self._suspicion.values(), default=0) + 1

    def _is_in_backoff(self, node: str) -> bool:
        return self._silent.get(node, _ANSWERS).until > monotonic()

    def _lost(self, node: str, error: BrokerError) -> _SilentNode:
        """Puts a node that does not answer in backoff. Another node may have its hash slots soon.

        One that has only closed a connection is asked again at once, over a new one. Callers decide by the
        result, because a concurrent call may find the node answering at any time.
        """
        self._is_stale = True
        now, earlier = monotonic(), self._silent.get(node, _ANSWERS)
        stalled_at = None
        if _is_timeout(error):
            is_same_stall = earlier.stalled_at is not None and now < earlier.until + _SAME_STALL_S
            stalled_at = earlier.stalled_at if is_same_stall else now
        elif isinstance(error, BrokerUnavailable) and error.maybe_enqueued:
            return _ANSWERS
        silent = self._silent[node] = _SilentNode(now + BACKOFF_S, str(error), stalled_at)
        return silent

    def _ask(
        self,
        commands: Sequence[Command[Any]],
        confirm: Confirm | None,
        timeout_s: float,
        wait_until: float,
        resend: bool,
    ) -> Routing[list[Any]]:
        """Asks the nodes, and until ``wait_until`` again for what stalled nodes have left unanswered."""
        yield from self.read_slots(wait_until)
        results, left = yield from self._ask_once(commands, confirm, timeout_s)
        while resend and left and monotonic() + _PAUSE_S < wait_until:
            yield _PAUSE_S
            yield from self._poll_for_failover()
            again, still_left = yield from self._ask_once([commands[i] for i in left], confirm, timeout_s)
            for i, result in zip(left, again, strict=True):
                if isinstance(result, BrokerUnavailable):
                    result.maybe_enqueued |= results[i].maybe_enqueued
                results[i] = result
            left = [left[i] for i in still_left]
        return results

    def _ask_once(
        self, commands: Sequence[Command[Any]], confirm: Confirm | None, timeout_s: float
    ) -> Routing[tuple[list[Any], list[int]]]:
        """The results of one round trip, and the indexes of the commands to resend after a stall."""
        parts = self._split(commands)
        in_backoff = {
            node: silent for node, silent in self._silent.copy().items() if silent.until > monotonic()
        }
        answers = yield {
            node: part.commands if confirm is None else confirm.appended(part.commands, timeout_s)
            for node, part in parts.items()
            if node not in in_backoff
        }
        results: list[Any] = [None] * len(commands)
        left: list[int] = []
        for node, part in parts.items():
            answer = answers.get(node) or BrokerUnavailable(in_backoff[node].error)
            if isinstance(answer, list):
                self._silent.pop(node, None)
            if not isinstance(answer, list):
                if isinstance(answer, BrokerUnavailable):
                    silent = self._lost(node, answer) if node in answers else in_backoff[node]
                    left += self._to_resend(node, part, silent, was_sent=answer.maybe_enqueued)
                answer = _failed(part.commands, answer)
            elif confirm is not None:
                answer = confirm.results(part.commands, answer)
            for index, result in zip(part.indexes, answer, strict=True):
                results[index] = result
                if isinstance(result, BrokerUnavailable) and str(result).startswith("CLUSTERDOWN"):
                    self._suspect(node)
        return results, sorted(left)

    def _review(self, results: list[Any]) -> list[int]:
        """The indexes of commands whose hash slot is at another node by now.

        An error of one node leaves the connections to the others as they are.
        """
        moved = []
        for i, result in enumerate(results):
            if not isinstance(result, BrokerUnavailable) or result.trouble is ErrorClass.OPERATOR:
                continue
            code = str(result).partition(" ")[0]
            if code == "MOVED":
                moved.append(i)
            if code == "MOVED" or result.trouble is ErrorClass.RECONNECT:
                self._is_stale = True
            if code in ("ASK", "MOVED", "TRYAGAIN"):
                results[i] = BrokerUnavailable(MOVING, trouble=ErrorClass.RETRY)
            result.trouble = ErrorClass.RETRY
        return moved

    def _split(self, commands: Sequence[Command[Any]]) -> dict[str, _Part]:
        """The commands by node, in order. One without a key goes with the first that has one."""
        routed = [_with_slot(command) for command in commands]
        first = next((slot for slot, _ in routed if slot is not None), None)
        anchor = self._any_primary() if first is None else self.slots.owner(first)
        parts: dict[str, _Part] = {}
        for i, (slot, command) in enumerate(routed):
            node = anchor if slot is None else self.slots.owner(slot)
            if command.words[0] == "SCAN":
                node, command = self._scan(command)
            part = parts.get(node)
            if part is None:
                part = parts[node] = _Part([], [])
            part.indexes.append(i)
            part.commands.append(command)
        return parts

    def _scan(self, command: Command[Any]) -> tuple[str, Command[Any]]:
        """SCAN over one primary after the other: their number is a part of the cursor."""
        nodes = self.slots.primaries
        cursor, _, number = text(command.words[1]).partition("@")
        position = min(int(number or 0), len(nodes) - 1)

        def parse(reply: Any) -> Any:
            following = text(reply[0])
            if following != "0":
                return command.parse([f"{following}@{position}", reply[1]])
            return command.parse([f"0@{position + 1}" if position + 1 < len(nodes) else "0", reply[1]])

        return nodes[position], replace(command, words=("SCAN", cursor, *command.words[2:]), parse=parse)


def is_blocking(commands: Sequence[Command[Any]]) -> bool:
    """Whether a node is asked to wait for work, so that its silence means nothing."""
    return bool(commands[0].words[0] in ("XREADGROUP", "XREAD"))


def _is_timeout(error: BrokerError) -> bool:
    return isinstance(error.__cause__, TimeoutError)


def _failed(commands: Sequence[object], error: BrokerError) -> list[BrokerError]:
    """The results of commands whose node does not answer, or refuses the login."""
    if not isinstance(error, BrokerUnavailable):
        return [error for _ in commands]
    sent = error.maybe_enqueued
    return [BrokerUnavailable(str(error), maybe_enqueued=sent, trouble=ErrorClass.RETRY) for _ in commands]


def slot_of(key: str) -> int:
    """The hash slot that a key is in."""
    return _slot_and_missing_key(_tagged(key))[0]


def _with_slot(command: Command[Any]) -> tuple[int | None, Command[Any]]:
    """A command's hash slot, None for any, and the command. A script gets the key that never exists."""
    words = command.words
    name = words[0]
    if name == "EVALSHA":
        count = words[2]
        if not count:
            return None, command
        slot, missing = _slot_and_missing_key(_tagged(words[3]))
        end = 3 + count - bool(command.caller)  # once.lua takes the last key for the caller's
        return slot, replace(command, words=(name, words[1], count + 1, *words[3:end], missing, *words[end:]))
    if name in _WITHOUT_KEY or name == "SCAN":
        return None, command
    if name in ("XREADGROUP", "XREAD"):
        return slot_of(words[words.index("STREAMS") + 1]), command
    return slot_of(words[2 if name in ("XINFO", "XGROUP") else 1]), command


def _tagged(key: str) -> str:
    """The part of a key that decides its hash slot, with what precedes it.

    It is the same for all keys of a queue.
    """
    head, brace, _ = key.partition("}")
    return head + brace if brace and "{" in head[:-1] else key


@lru_cache(maxsize=4096)
def _slot_and_missing_key(tagged: str) -> tuple[int, str]:
    """The hash slot, and a key in it that never exists."""
    if tagged.endswith("}"):
        return key_slot(tagged), f"{tagged}:!"
    return key_slot(tagged), f"{tagged.rpartition(':')[0]}:{{{tagged}}}:!"


def key_slot(key: str) -> int:
    """The hash slot of a key, as Redis computes it: from the part in braces, if it has one."""
    from chronosd.broker.connection import redis_py

    return redis_py.key_slot(key.encode())
