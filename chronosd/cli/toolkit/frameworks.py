"""Plugs Django into the daemon and into the commands that import an application."""

from __future__ import annotations

import sys

from chronosd import framework


def plug_in_django() -> None:
    """Takes effect once this process, or one that it forks, has imported Django."""
    framework.plug_in(_django)


def _django() -> framework.Framework | None:
    if "django" not in sys.modules:
        return None
    from chronosd.contrib.django import project

    return project
