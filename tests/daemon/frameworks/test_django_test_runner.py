"""Django's tests record their tasks, unless they ask for a server."""

TESTS = """
import pytest
from chronosd import Client, connect, default_client, handler
from django.test import SimpleTestCase

@handler("erase", unique="1h")
def erase(customer: int): ...

class Tests(SimpleTestCase):
    def test_recorded(self):
        erase.enqueue(1)
        self.assertEqual([task.args for task in default_client().enqueued], [{"customer": 1}])

    test_recorded_again = test_recorded

    def test_connected(self):
        with Client.from_config("chronos.yaml") as client, connect(client):
            erase.enqueue(2)

@pytest.mark.chronosd_real_server
def test_marked():
    from django.test.utils import setup_test_environment

    setup_test_environment()  # as pytest-django does
    erase.enqueue(3)
"""

DJANGO_TASKS = """
from django.tasks import task

@task
def share(total, people):
    return total // people
"""
DJANGO_TESTS = """
from chronosd import Client, connect, default_client
from chronosd.testing import RecordingClient
from django.test import SimpleTestCase
from shop.tasks import share

class Tests(SimpleTestCase):
    def test_recorded(self):
        result = share.enqueue(6, 2)
        result.refresh()
        self.assertEqual((result.status, result.args), ("READY", [6, 2]))
        self.assertEqual([task.id for task in default_client().enqueued], [result.id])

    async def test_recorded_from_a_coroutine(self):
        result = await share.aenqueue(6, 2)
        self.assertEqual([task.id for task in default_client().enqueued], [result.id])

    def test_inline(self):
        with RecordingClient.from_config("chronos.yaml", inline=True) as client, connect(client):
            good, bad = (share.get_result(share.enqueue(6, people).id) for people in (2, 0))
        self.assertEqual((good.status, good.return_value, good.attempts), ("SUCCESSFUL", 3, 1))
        self.assertEqual((bad.status, bad.errors[0].exception_class), ("FAILED", ZeroDivisionError))

    def test_connected(self):
        with Client.from_config("chronos.yaml") as client, connect(client):
            share.enqueue(1, 1).refresh()
"""
SETTINGS = """
SECRET_KEY, INSTALLED_APPS = "x", ["shop"]
TASKS = {"default": {"BACKEND": "chronosd.contrib.django.TaskBackend"}}
"""


def test_the_tasks_of_django_reach_the_server_only_through_an_explicit_client(project, queue):
    site = project("django", ["queues: [default]\ndjango: settings\n"])
    site.append("shop/tasks.py", DJANGO_TASKS)
    site.append("shop/__init__.py", "")
    site.append("test_shares.py", DJANGO_TESTS)
    site.append("settings.py", SETTINGS)
    assert "Ran 4 tests" in site.python("-m", "django", "test", "--settings=settings", "test_shares")
    assert queue.redis.xlen(queue.keys.stream) == 1


def test_only_an_explicit_client_or_marker_reaches_the_server(project, queue):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", TESTS)
    site.append("settings.py", "SECRET_KEY = 'x'\n")
    assert "Ran 3 tests" in site.python("-m", "django", "test", "--settings=settings", "test_shop")
    assert queue.redis.xlen(queue.keys.stream) == 1
    site.append("conftest.py", "from django.conf import settings\nsettings.configure()\n")
    site.python("-m", "pytest", "test_shop.py::test_marked", "-p", "no:cacheprovider")
    assert queue.redis.xlen(queue.keys.stream) == 2
