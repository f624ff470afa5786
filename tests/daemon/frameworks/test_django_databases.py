"""What ``check`` and a starting worker say of a project's databases, and that their advice works."""

import json
import re

import pytest

from tests.support.apps.django_project import manage, write_project
from tests.support.servers.databases import database
from tests.support.waiting import LONG_S

TASKS = f"""
    import threading
    from chronosd import handler
    from django.db import connection

    everyone = threading.Barrier(6)

    @handler("meet")
    def meet():
        connection.ensure_connection()
        return everyone.wait({LONG_S})
"""


def warnings_of_check(one):
    ended = manage(one, "-m", "django", "chronosd", "check", "--json")
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return [warning["message"] for warning in json.loads(ended.stdout)["warnings"]]


@pytest.mark.parametrize("preload", [False, True])
def test_sqlite_is_named_once_although_each_pool_runs_one_task(daemon, preload):
    keys = {"queues": ["default", "mail"], "pools": {"mail": {"queues": ["mail"]}}, "preload": preload}
    one = daemon(config={"django": "mysite.settings", "handlers": {}, "concurrency": 1, **keys})
    write_project(one.directory, {"tasks.py": TASKS}, 'del TASKS\nDATABASES["default"]["OPTIONS"] = {}')
    (warning,) = warnings_of_check(one)
    assert "database is locked" in warning
    (logged,) = one.start().log_records("django warning")
    assert logged["warning"].endswith(warning)


@pytest.mark.slow
@pytest.mark.databases
def test_a_pool_of_the_advised_size_serves_every_task_beside_the_outbox(daemon, client):
    one = daemon(config={"django": "mysite.settings", "handlers": {}, "concurrency": 6})
    with database("postgresql") as shop:
        settings = {"HOST": shop.folder, "USER": "shop", "NAME": "postgres", "OPTIONS": {"pool": True}}
        settings["ENGINE"] = "django.db.backends.postgresql"
        write_project(one.directory, {"tasks.py": TASKS}, f'del TASKS\nDATABASES["default"] = {settings}\n')
        (warning,) = warnings_of_check(one)
        size = re.search(r"max_size to (\d+)", warning)[1]
        with (one.directory / "mysite/settings.py").open("a") as file:
            file.write(f'DATABASES["default"]["OPTIONS"]["pool"] = {{"max_size": {size}}}\n')
        assert manage(one, "-m", "django", "migrate").returncode == 0
        one.start()
        tasks = [client.enqueue("meet", retention="1h", max_retry=0) for _ in range(6)]
        assert {client.result(task, timeout=LONG_S) for task in tasks} == set(range(6))
        assert one.stop() == 0
    assert one.log_records("django warning") == one.log_records("outbox failed") == []
