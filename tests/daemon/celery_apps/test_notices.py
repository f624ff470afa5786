"""A notice reports a task's end, and harms no later task with its id, no full server and no connection."""

import redis

from chronosd.broker.commands import redis_command, send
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


UNKNOWN = """
member = app.signature("shop.new", [1], task_id="unknown", link_error=errback.s())
found = chord([add.s(1, 1), member])(total.s()).id
"""
NEW_TASK = """
from celery import current_app

@current_app.task(name="shop.new")
def new(x):
    return x
"""


def archive_unknown(one, client, inspector):
    """Starts the daemon, as if the task ``unknown`` had had no handler for over a day."""
    key = client.core.namespace.queue("celery").task_prefix + "unknown"
    client.core.drive(send(redis_command("HSET", key, "unknown_since", 1)))
    one.start()
    wait_until(lambda: inspector.list_tasks("celery", "archived").tasks)


def test_a_task_without_a_handler_fails_as_under_celery_and_a_rerun_continues_its_chord(
    project, client, inspector, redis_url, namespace
):
    outcomes = """
        error = outcome(app.AsyncResult("unknown")), str(app.AsyncResult("unknown").result)
        outcome(add.delay(0, 0))
        found = error, app.AsyncResult({!r}).state, len(ledger.entries("errback"))
    """
    old = {"broker_url": redis_url.replace("unix://", "redis+socket://"), "broker_transport": None}
    old |= {"broker_transport_options": {"global_keyprefix": f"{namespace}:broker:"}}
    celery = project(settings=old, namespace=f"{namespace}:celery")
    with celery.celery_worker():
        expected = celery.script(outcomes.format(celery.script(UNKNOWN)))
    assert expected[0][0] == ["FAILURE", "NotRegistered"]

    one = project(workers=1, on_dead_letter={"kind": "shop.echo", "queue": "feeds"})
    callback = one.script(UNKNOWN)
    archive_unknown(one, client, inspector)
    assert one.script(outcomes.format(callback)) == expected

    (one.directory / "more.py").write_text(NEW_TASK)
    assert one.run_command("reload", "--wait").returncode == 0
    inspector.run_task("unknown", "celery")
    results = f"found = [outcome(app.AsyncResult(id)) for id in ({callback!r}, 'unknown')]"
    assert one.script(results) == [["SUCCESS", 3], ["SUCCESS", 1]]


def test_a_task_without_a_handler_does_not_fail_if_it_is_queued_again_before_its_notice(project, inspector):
    one = project(workers=1)
    one.script("""
        from chronosd import default_client
        from chronosd.broker.tasks.notices import NOTICE_KIND, UNKNOWN_PREFIX
        from chronosd.contrib.celery.messages import payload_of

        app.send_task("shop.new", task_id="unknown", countdown=3600)
        headers = {"id": "unknown", "task": "shop.new"}
        message = {"body": "", "content-type": "application/json", "content-encoding": "utf-8"}
        message |= {"headers": headers, "properties": {"delivery_info": {}}}
        payload = payload_of(message, may_compress=False)
        default_client().enqueue(NOTICE_KIND, payload, queue="celery", task_id=UNKNOWN_PREFIX + "1")
    """)
    states = "found = outcome(add.delay(1, 1))[0], app.AsyncResult('unknown').state"
    assert one.start().script(states) == ["SUCCESS", "PENDING"]
    assert not any(inspector.list_tasks("celery", state).tasks for state in ("retry", "archived"))
