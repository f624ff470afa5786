"""A Django application that keeps a row for each task, by the recipe of the page "celery-porting"."""

import sqlite3
from contextlib import closing

from chronosd import task_uuid
from tests.support.apps.django_project import run_in_project
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

SETTINGS = f"""
INSTALLED_APPS = ["shop", "chronosd.contrib.django"]
DATABASES["default"]["OPTIONS"] = {{"timeout": {LONG_S}}}
"""
TASKS = r"""
import asyncio, os, signal
from chronosd import current_task, handler

@handler(retry={"base": "10ms", "cap": "10ms"})
def work(failures: int = 0, kills: int = 0):
    if current_task().attempt <= kills:
        os.kill(os.getpid(), signal.SIGKILL)
    if current_task().attempt <= failures:
        raise OSError("jammed")

@handler(retry_on=())
async def scan(data: bytes):
    assert data == b"%PDF\xff"

@handler
async def hang():
    await asyncio.Event().wait()

@handler
def parent():
    current_task().run("child", child.bind())

@handler
def child(): ...

@handler
def tick(): ...
"""
ENQUEUE = r"""
    import asyncio, contextlib
    from chronosd import Chain, DuplicateTask, Group, default_client
    from django.db import transaction
    from shop.tasks import *

    client = default_client()
    with transaction.atomic():
        work.using(transaction="default").enqueue()
        transaction.set_rollback(True)
    with transaction.atomic():
        committed = work.using(transaction="default", unique="1h").enqueue()
        work.using(transaction="default", unique="1h").enqueue()
    with contextlib.suppress(DuplicateTask):
        work.using(unique="1h").enqueue()
    group = client.enqueue_group(Group().add(work.bind()).add(work.bind(1)).on_complete(work.bind()))
    chain = client.enqueue_chain(Chain().then(work.bind(), delay="1h").then(work.bind()))
    client.cancel_workflow(chain)
    client.cancel(cancelled := work.enqueue())
    client.schedule("ticks", tick.bind(), every=1)
    binary = asyncio.run(scan.aenqueue(b"%PDF\xff"))
    ends = {
        "succeeded": [work.enqueue(), work.enqueue(2), binary, committed, parent.enqueue(), *group.members],
        "failed": [work.using(max_retry=1).enqueue(9)],
        "cancelled": [cancelled, chain.first, hanging := hang.enqueue()],
        "expired": [work.using(expires="1ms").enqueue()],
        "pending": [work.using(debounce="1h").enqueue() for _ in range(2)],
    }
    found = {task.id: end for end in ends for task in ends[end]}, group.callback_id, hanging.id
"""


def test_every_row_has_the_true_state(project, client, inspector):
    site = project("celery-porting", blocks("celery-porting", "yaml", "A table of tasks"))
    site.python("-m", "django", "startproject", "mysite", ".")
    site.append("mysite/settings.py", SETTINGS)
    (site.daemon.directory / "mysite/urls.py").write_text("urlpatterns = []")
    site.append("shop/__init__.py", "")
    site.append("shop/tasks.py", TASKS)
    site.write_examples()
    site.python("manage.py", "migrate", "--run-syncdb")

    def states(where="kind NOT IN ('shop.tasks.tick', 'shop.tasks.child')"):
        with closing(sqlite3.connect(site.daemon.directory / "db.sqlite3", timeout=LONG_S)) as database:
            rows = database.execute(f"SELECT id, task_id, state FROM shop_job WHERE {where}").fetchall()
        assert all(uuid == task_uuid(task_id).hex for uuid, task_id, _ in rows)
        return {task_id: state for _, task_id, state in rows}

    def is_idle():
        queues = map(inspector.queue_stats, ("default", "jobs"))  # the first one's tasks fill the second
        return not any(stats.pending + stats.active + stats.retry for stats in queues)

    expected, callback, hanging = run_in_project(site.daemon, ENQUEUE)
    assert states() == dict.fromkeys(expected, "pending")
    site.daemon.start()
    wait_until(lambda: states()[hanging] == "active" and states("kind = 'shop.tasks.tick'"))
    client.unschedule("ticks")
    client.cancel(hanging)
    wait_until(is_idle)
    for max_retry, end in (1, "succeeded"), (0, "failed"):
        expected[client.enqueue("shop.tasks.work", {"kills": 1}, max_retry=max_retry).id] = end
        wait_until(is_idle)

    assert states() == expected | {callback: "succeeded"}
    assert [*states("kind = 'shop.tasks.child'").values()] == ["succeeded"]
    assert {*states("kind = 'shop.tasks.tick'").values()} == {"succeeded"}
    assert [*states("error = 'OSError: jammed'").values()] == ["failed"]
