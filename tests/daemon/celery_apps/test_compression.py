"""``compress_messages``: which processes write the compressed form, and that all tools read it.

The differential tests, the tasks under faults and Celery's own tests also run with the key.
"""

import json

import orjson
import pytest
import redis

from chronosd.broker.keys import Namespace
from chronosd.broker.message import decode
from chronosd.contrib.celery.compression import MARKER
from chronosd.values.opaque import OPAQUE
from tests.support.waiting import wait_until

SCHEDULE = (
    "app.conf.beat_schedule = {'often': {'task': 'shop.echo', 'schedule': 0.2, 'options': {'queue': 'idle'}}}"
)


@pytest.fixture
def is_compressed(redis_url, namespace):
    def is_compressed(task_id, queue="celery"):
        with redis.Redis.from_url(redis_url) as server:
            msg = server.hget(Namespace(namespace).queue(queue).task(task_id), "msg")
        return orjson.loads(decode(msg).payload)[OPAQUE].startswith(MARKER)

    return is_compressed


@pytest.mark.parametrize("daemon_has_key", [False, True])
def test_each_process_writes_the_form_of_its_file_and_reads_both(
    project, inspector, is_compressed, daemon_has_key
):
    files = {False: {}, True: {"compress_messages": True}}
    one = project(more=SCHEDULE, **files[not daemon_has_key])
    one.script("retries_once.apply_async(['raises'], task_id='again')")
    assert is_compressed("again") != daemon_has_key
    one.write_config({"workers": 1, "beat": True, **files[daemon_has_key]})
    one.start()
    wait_until(lambda: one.notes("task_retry", "again") and not inspector.queue_stats("celery").active)
    of_beat = wait_until(lambda: inspector.list_tasks("idle", "pending").tasks)[0]
    assert [is_compressed("again"), is_compressed(of_beat.id, "idle")] == [daemon_has_key] * 2


def test_the_tools_read_compressed_tasks(project, inspector, is_compressed):
    one = project(compress_messages=True, history={"keep": "1d"}, workers=1)
    oldest = one.script("""
        import base64
        echo.apply_async(["Müller"], task_id="soon", ignore_result=True)
        for name in ("revoked", "deleted"):
            echo.apply_async([name], task_id=name, countdown=3600)
        message = json.loads(app.connection().channel().client.lindex("celery", -1))
        found = json.loads(base64.b64decode(message["body"]))[0]
    """)
    assert oldest == ["Müller"]
    assert is_compressed("soon")
    assert [task.id for task in inspector.search_tasks("celery", "pending", text="Müller").tasks] == ["soon"]
    shown = json.loads(one.run_command("task", "show", "soon", "--json").stdout)
    assert shown["args"] == {"args": "['Müller']", "kwargs": "{}"}

    found = one.start().script("""
        from chronosd import Inspector, default_client
        (scheduled,) = until(app.control.inspect().scheduled).values()
        app.control.revoke("revoked")
        Inspector.sharing(default_client()).delete_task("deleted", "celery")
        found = [entry["request"]["args"] for entry in scheduled]
        found += [outcome(app.AsyncResult(name))[0] for name in ("revoked", "deleted")]
    """)
    assert found == [["revoked"], ["deleted"], "REVOKED", "REVOKED"]
    (record,) = wait_until(lambda: inspector.ended_tasks(text="Müller").tasks)
    assert (record.id, record.outcome) == ("soon", "succeeded")


def test_a_damaged_message_and_its_notice_become_dead_letters_at_once(project, client, inspector):
    one = project(workers=1).start()
    damaged = {"args": "()", "kwargs": "{}", OPAQUE: f"{MARKER}AAAA"}
    client.enqueue("shop.add", damaged, queue="celery")
    client.enqueue("shop.add", damaged, queue="celery", task_id="later", delay="1h")
    error = one.script("until(app.control.ping)\nfound = error_of(app.control.inspect().scheduled)")
    assert error.startswith("MessageError: task later in the queue celery: cannot read")
    inspector.delete_task("later", "celery")
    wait_until(lambda: inspector.queue_stats("celery").archived == 2)
    for task in inspector.list_tasks("celery", "archived").tasks:
        assert "cannot read Celery's message" in task.last_err
        assert task.retried == 0
