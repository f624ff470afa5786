"""The error for what chronosd cannot do for Celery."""

from __future__ import annotations

from chronosd.errors import ChronosError


class NotSupported(ChronosError):
    """A feature of Celery that needs Celery's own broker or worker. The text names the replacement."""
