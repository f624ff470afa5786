"""Support for Celery, Django and pytest, and the outbox for other applications with a database.

The engine loads Celery's adapter and Django's support by name, when an application needs them: see
`chronosd.handlers.loading.adapter` and `chronosd.framework`.
"""
