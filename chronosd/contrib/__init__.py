"""Integrations with other libraries.

::

    celery/        runs a Celery application on chronosd
    django/        runs Django's tasks, and enqueues tasks with Django's transactions
    outbox         enqueues tasks with the transactions of SQLAlchemy or a database driver
    pytest_plugin  the fixtures for an application's tests

The engine imports the Celery and Django packages by name, and only when an application needs them: see
`chronosd.handlers.loading.adapter` and `chronosd.framework`.
"""
