"""Subtasks and signals in a Django project: in its daemon, and in its own tests."""

import pytest

from tests.support.apps.django_project import manage, run_in_project, write_project

TASKS = """
from django.contrib.contenttypes.models import ContentType
from django.tasks import task

from chronosd import Group, current_task, handler

@task(queue_name="emails", priority=5)
def divide(a, b):
    assert current_task().queue == "emails"
    return a // b

@handler
async def count(model: str) -> int:
    return await ContentType.objects.filter(model=model).acount()

def children(b):
    return Group().add(divide.bind(6, b=b)).add(count.bind("row"))

@task
def parent():
    b = current_task().wait_for("b", timeout="1h")
    return current_task().run("children", children(b))

@task
async def async_parent():
    b = await current_task().wait_for("b", timeout="1h")
    return await current_task().run("children", children(b))

@handler(retention="1h")
async def function():
    return await async_parent.func()
"""
TESTS = """
import django
django.setup()

from dataclasses import replace

from django.contrib.contenttypes.models import ContentType
from django.db import transaction
from django.tasks import default_task_backend

from chronosd import default_client
from shop import tasks

default_task_backend.connection  # as at the import of an application

def test_inline(chronosd_inline):
    with transaction.atomic():
        ContentType.objects.create(model="row")
        for parent in (tasks.parent, tasks.async_parent, tasks.function):
            info = chronosd_inline.enqueue(replace(parent.bind(), is_at_once=True))  # as transaction=False
            default_client().signal(info.id, "b", 2)
            assert chronosd_inline.result(info) == [3, 1]
        transaction.set_rollback(True)

def test_worker(chronosd_worker):
    result = tasks.parent.enqueue()
    default_client().signal(result.id, "b", 2)
    chronosd_worker.wait_idle()
    result.refresh()
    assert result.return_value == [3, 0]

def test_the_backend_is_redirected(chronosd_recorder):
    for backend in ("default", "committed"):
        with transaction.atomic():
            result = tasks.parent.using(backend=backend).enqueue()
        result.refresh()
        assert result.status == "READY"
"""
SETTINGS = """
INSTALLED_APPS += ["django.contrib.contenttypes"]
TASKS["committed"] = {**TASKS["default"], "OPTIONS": {"on_commit": True}}
"""


@pytest.fixture
def site(daemon):
    site = daemon(config={"django": "mysite.settings", "handlers": {}, "queues": ["default", "emails"]})
    write_project(site.directory, {"tasks.py": TASKS, "tests.py": TESTS}, SETTINGS)
    assert manage(site, "-m", "django", "migrate").returncode == 0
    return site


@pytest.mark.slow
def test_both_kinds_of_task_are_parents_and_children(site):
    site.start()
    found = run_in_project(
        site,
        """
        from chronosd import State, default_client
        from shop import tasks
        from tests.support.waiting import LONG_S, wait_until

        def told(result):
            result.refresh()
            return [result.status, [e.exception_class.__name__ for e in result.errors], result._return_value]

        client, found = default_client(), []
        for parent, b in ((tasks.parent, 2), (tasks.async_parent, 3), (tasks.parent, 0)):
            result = parent.enqueue()
            wait_until(lambda: client.status(result.id).state is State.RETRY)
            assert told(result) == ["READY", [], None]
            client.signal(result.id, "b", b)
            wait_until(lambda: client.status(result.id).done)
            found.append([*told(result), result.attempts])
        info = tasks.function.enqueue()
        client.signal(info, "b", 6)
        found.append(info.result(LONG_S))
        """,
    )
    assert found == [
        ["SUCCESSFUL", [], [3, 0], 3],
        ["SUCCESSFUL", [], [2, 0], 3],
        ["FAILED", ["TaskFailed"], None, 3],
        [1, 0],
    ]


def test_the_projects_tests_run_parents_and_leave_its_server_alone(site, redis, namespace):
    ended = manage(site, "-m", "pytest", "--tb=short", "shop/tests.py")
    assert ended.returncode == 0, ended.stdout
    assert redis.keys(f"{namespace}:*") == []
