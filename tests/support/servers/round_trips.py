"""Counts the round trips of this process's blocking runners, and measures each."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import pytest

from chronosd.broker.commands import Command
from chronosd.broker.connection.sync_connection import SyncConnection
from chronosd.broker.connection.sync_runner import SyncRunner


@dataclass
class RoundTrip:
    """One batch of commands. The nodes of a cluster get their parts at once, so those count as one trip."""

    commands: Sequence[Command[Any]]
    reply_values: int = 0
    """The number of strings, numbers and nils in all replies."""
    reply_bytes: int = 0


@dataclass
class RoundTrips:
    """The recorded round trips, without handshakes, the loading of scripts, and queries to sentinels."""

    all: list[RoundTrip] = field(default_factory=list)

    def __len__(self) -> int:
        return len(self.all)

    @property
    def most_commands(self) -> int:
        return max(len(trip.commands) for trip in self.all)

    @property
    def most_values(self) -> int:
        return max(trip.reply_values for trip in self.all)

    @property
    def most_bytes(self) -> int:
        return max(trip.reply_bytes for trip in self.all)


@contextmanager
def counted_round_trips() -> Iterator[RoundTrips]:
    """Observes every `SyncRunner` for the block, also those that the code under test creates."""
    trips, run_many, receive = RoundTrips(), SyncRunner.run_many, SyncConnection.receive

    def counted_run(runner: SyncRunner, commands: Sequence[Command[Any]], **options: Any) -> list[Any]:
        if commands:
            trips.all.append(RoundTrip(commands))
        return run_many(runner, commands, **options)

    def measured_receive(connection: SyncConnection) -> Any:
        reply = receive(connection)
        if trips.all:
            _measure(reply, trips.all[-1])
        return reply

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SyncRunner, "run_many", counted_run)
        patch.setattr(SyncConnection, "receive", measured_receive)
        yield trips


def _measure(reply: Any, trip: RoundTrip) -> None:
    values = [reply]
    for value in values:
        if isinstance(value, list):
            values += value
        else:
            trip.reply_values += 1
            trip.reply_bytes += len(value) if isinstance(value, bytes) else 0
