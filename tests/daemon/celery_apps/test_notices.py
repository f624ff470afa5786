"""A notice harms neither a later task with its id, nor a full server, nor Django's connections."""

import redis

from tests.support.waiting import wait_until

DROPPED = "revocation not reported, the result backend is full"

DELETE = """
from chronosd import Inspector, default_client

def delete(task_id):
    add.apply_async((1, 1), task_id=task_id, countdown=3600)
    Inspector.sharing(default_client()).delete_task(task_id, "celery")
"""

DJANGO = """
import os

import django
from celery import signals
from django.conf import settings
from django.db import connection

os.environ["DJANGO_SETTINGS_MODULE"] = "unused"
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()

@signals.task_revoked.connect
def query(request, **_):
    note("was_connected", request.id, str(connection.connection is not None))
    connection.ensure_connection()
"""


def test_a_notice_leaves_the_result_of_a_later_task_with_its_id_alone(project):
    one = project(workers=1)
    one.script(f"""{DELETE}
for task_id in ("fails", "waits", "unused"):
    delete(task_id)
add.apply_async((1, "x"), task_id="fails")
add.apply_async((1, 1), task_id="waits", countdown=3600)
""")
    one.start()
    ids = ["fails", "waits", "unused"]
    wait_until(lambda: all(one.notes("task_revoked", task_id) for task_id in ids))
    states = one.script(f"found = [app.AsyncResult(id).state for id in {ids}]")
    assert states == ["FAILURE", "PENDING", "REVOKED"]


def test_notices_free_a_full_server_that_also_holds_the_results(project, fresh_server):
    one = project(workers=1, redis_url=fresh_server.url)
    one.script("for _ in range(100): echo.apply_async(['x' * 50_000], countdown=3600)")
    with redis.Redis.from_url(fresh_server.url) as server:
        server.config_set("maxmemory", server.info("memory")["used_memory"] - 2_000_000)
    assert one.run_command("queue", "purge", "celery", "--revoke", "--yes").returncode == 0
    one.start()
    wait_until(lambda: len(one.log_records(DROPPED)) + len(one.ledger.entries("task_revoked")) == 100)
    assert 0 < len(one.log_records(DROPPED)) < 100


def test_a_notice_closes_djangos_connections(project):
    one = project(workers=1, more=DJANGO)
    one.script(f"{DELETE}\ndelete('first')\ndelete('second')")
    one.start()
    wait_until(lambda: len(one.ledger.entries("was_connected")) == 2)
    assert [entry.note for entry in one.ledger.entries("was_connected")] == ["False", "False"]
