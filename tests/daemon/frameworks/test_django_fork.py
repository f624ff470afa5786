"""Django's connection pool is closed before a preloaded application is forked."""

import pytest

from tests.support.apps.django_project import write_project
from tests.support.waiting import LONG_S

SETTINGS = """
INSTALLED_APPS = ["shop"]
DATABASES["default"] = dict(
    ENGINE="django.db.backends.postgresql", NAME="postgres", USER="shop", HOST={!r},
    OPTIONS=dict(pool=dict(min_size=1)),
)
"""
TASKS = """
from chronosd import handler
from django.db import connection

def backend():
    return connection.cursor().execute("SELECT pg_backend_pid()").fetchone()[0]

AT_IMPORT = backend()

@handler
def backends():
    return [AT_IMPORT, backend()]
"""


@pytest.mark.databases
def test_a_worker_does_not_inherit_a_pooled_connection(daemon, client, postgresql):
    one = daemon(config={"django": "mysite.settings", "handlers": {}, "preload": True})
    write_project(one.directory, {"tasks.py": TASKS}, SETTINGS.format(postgresql.folder))
    one.start()
    at_import, in_task = client.result(client.enqueue("shop.tasks.backends", retention="1h"), timeout=LONG_S)
    assert at_import != in_task
