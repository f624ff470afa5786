"""What a project needs while a `chronosd.Worker` with ``django`` configured runs in its process."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from chronosd.client.client import Client
from chronosd.config.schema import Config
from chronosd.contrib.django.connections import end_idle_threads

_workers: list[tuple[Path, Client]] = []


@contextmanager
def serving(config: Config, client: Client) -> Iterator[None]:
    """Lasts as long as the worker that has this configuration and this client."""
    entry = (_file_of(config), client)
    _workers.append(entry)
    try:
        yield
    finally:
        _workers.remove(entry)
        end_idle_threads()


def worker_client(config: Config) -> Client | None:
    """The client of the newest worker for the same file, whose keywords may name another server."""
    return next((client for file, client in reversed(_workers) if file == _file_of(config)), None)


def _file_of(config: Config) -> Path:
    return (config.base / Path(config.source).name).resolve()
