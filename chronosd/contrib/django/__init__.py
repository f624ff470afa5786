"""Django: run its tasks, and enqueue tasks with its transactions.

``django: mysite.settings`` in chronos.yaml sets Django up in the daemon, runs the tasks of its apps, and
closes old database connections around handlers. (`setup`, `close_connections` and `close_connections_async`
are for configurations without that key.) In a view::

    with transaction.atomic():
        user = User.objects.create(...)
        welcome.using(transaction="default").enqueue(user.pk)

Without ``transaction`` the task may start before the row is visible, and even if the transaction is rolled
back. `enqueue_on_commit` does the same for a client and a kind.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django import VERSION, get_version, setup

from chronosd import framework
from chronosd.contrib.django.connections import close_connections, close_connections_async
from chronosd.contrib.django.on_commit import enqueue_on_commit

if TYPE_CHECKING:
    from chronosd.contrib.django.backend import DummyBackend as DummyBackend
    from chronosd.contrib.django.backend import ImmediateBackend as ImmediateBackend
    from chronosd.contrib.django.backend import TaskBackend as TaskBackend

__all__ = ["close_connections", "close_connections_async", "enqueue_on_commit", "setup"]


def _project() -> framework.Framework:
    from chronosd.contrib.django import project

    return project


framework.plug_in(_project)


def __getattr__(name: str) -> Any:
    if name not in ("TaskBackend", "ImmediateBackend", "DummyBackend"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if VERSION < (6, 0):
        raise ImportError(f"{name} requires Django 6 or later, but Django {get_version()} is installed")
    from chronosd.contrib.django import backend

    return getattr(backend, name)
