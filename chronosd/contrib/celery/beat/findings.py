"""Checks Celery's beat scheduler for ``chronosd check``, importing it only if ``beat`` is configured."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from celery import Celery

from chronosd.handlers.outcome import describe

if TYPE_CHECKING:
    from chronosd.config.schema import Config

_SCHEDULERS = {
    "django_celery_beat": "django_celery_beat.schedulers:DatabaseScheduler",
    "redbeat": "redbeat.RedBeatScheduler",
}
"""The ``beat_scheduler`` of each well-known package, keyed by the package's name.

Users often choose these schedulers with ``celery beat -S``, so the settings may not name them.
"""


def problems(app: Celery, config: Config) -> Iterator[str]:
    """Yields an error message if ``beat`` is configured, but ``beat_scheduler`` cannot be used."""
    if config.beat:
        try:
            _packages(app)
        except Exception as error:
            yield f"beat_scheduler {app.conf.beat_scheduler!r} cannot be used: {describe(error)}"


def warnings(app: Celery, config: Config) -> Iterator[str]:
    """Warns if django_celery_beat or RedBeat is imported, but ``beat_scheduler`` does not use it."""
    if not config.beat or any(problems(app, config)):
        return
    for package, scheduler in _SCHEDULERS.items():
        if package in sys.modules and package not in _packages(app):
            setting = f'beat_scheduler = "{scheduler}"'
            yield f"beat does not send the entries of {package}; if it should, set {setting}"


def meaning(app: Celery, config: Config) -> Iterator[str]:
    """Yields a phrase for ``chronosd check`` that says which process sends the periodic tasks, if any."""
    if config.beat:
        name = f"is named {app.main!r}" if app.main else "has no name"
        yield f"of all daemons whose application {name}, one runs beat, with {app.conf.beat_scheduler}"
    elif app.conf.beat_schedule or _SCHEDULERS.keys() & sys.modules.keys():
        yield "periodic tasks need `beat: true` or a separate `celery beat`"


def _packages(app: Celery) -> set[str]:
    """The packages of the scheduler's class and its bases."""
    from celery.beat import Scheduler

    from chronosd.contrib.celery.beat.schedulers import chosen_class

    chosen = chosen_class(app)
    if not (isinstance(chosen, type) and issubclass(chosen, Scheduler)):
        raise TypeError("expected a subclass of celery.beat.Scheduler")
    return {base.__module__.partition(".")[0] for base in chosen.__mro__}
