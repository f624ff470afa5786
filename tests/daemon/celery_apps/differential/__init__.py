"""Programs that must have the same effects on ``celery worker`` and on a daemon: see `celery_deployment`."""
