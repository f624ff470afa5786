"""Django's tests record their tasks, unless they ask for a server."""

import pytest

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
FRESH_TESTS = """
from chronosd import default_client, handler
from django.core import mail
from django.test import TestCase
import unittest

@handler("erase")
def erase(customer: int): ...

def erase_and_check(between=lambda: None):
    assert default_client().enqueued == []
    erase.enqueue(1)
    between()
    assert [task.args for task in default_client().enqueued] == [{"customer": 1}]

class WithData(TestCase):
    @classmethod
    def setUpTestData(cls):
        erase.enqueue(0)

    def test_first(self):
        erase_and_check()

    def test_that_empties_its_mailbox(self):
        erase_and_check(lambda: setattr(mail, "outbox", []))

class Plain(unittest.TestCase):
    def test_first(self):
        erase_and_check()

    test_second = test_first
"""
FRESH_FUNCTIONS = """
import pytest
from chronosd import default_client
from django.test.utils import setup_test_environment
from test_shop import erase, erase_and_check

setup_test_environment()  # as pytest-django does

@pytest.fixture(scope="module")
def data():
    erase.enqueue(0)

@pytest.fixture
def own():
    erase.enqueue(2)

@pytest.mark.parametrize("again", range(2))
def test_without_a_database(data, again):
    erase_and_check()

def test_with_a_fixture_of_its_own(own):
    assert len(default_client().enqueued) == 1
"""
CLASSES = """
from chronosd import default_client, handler
from django.test import TestCase

@handler("erase", unique="1h")
def erase(customer: int): ...

def test_function():
    erase.enqueue(1)

class First(TestCase):
    def test_last(self):
        erase.enqueue(1)

class Second(TestCase):
    @classmethod
    def setUpTestData(cls):
        assert default_client().enqueued == []
        erase.enqueue(1)

    @classmethod
    def tearDownClass(cls):
        erase.enqueue(2)
        super().tearDownClass()

    def test_last(self):
        erase.enqueue(1)

class Third(Second): ...
"""
SHARED = """
import pytest
from chronosd import default_client, handler

@handler("erase")
def erase(customer: int): ...

@pytest.fixture(scope="module")
def erased():
    erase.enqueue(1)
    return default_client()

def test_function(erased):
    assert len(erased.enqueued) == 1

class TestClass:
    def test_method(self, erased):
        assert len(erased.enqueued) == 1

def test_after_the_class(erased):
    assert len(erased.enqueued) == 1
"""
CONFTEST = """
import django
from django.test.utils import setup_test_environment

django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}})
django.setup()
setup_test_environment()  # as pytest-django does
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


def test_each_class_begins_with_an_empty_recorder(project):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", CLASSES)
    site.append("settings.py", "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3'}}\n")
    assert "Ran 3 tests" in site.python("-m", "django", "test", "--settings=settings", "test_shop")


@pytest.mark.parametrize("fixtures", ["", "chronosd_recorder"])
def test_each_class_begins_with_an_empty_recorder_under_pytest(project, fixtures):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", CLASSES)
    site.append("conftest.py", CONFTEST)
    tests = [f"test_shop.py::{name}" for name in ("test_function", "Second", "Third")]
    options = ["-p", "no:cacheprovider", "-o", f"usefixtures={fixtures}"]
    assert "3 passed" in site.python("-m", "pytest", *tests, *options)


def test_the_tasks_of_a_fixture_outlast_the_tests_that_share_it(project):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", SHARED)
    options = ["-p", "no:cacheprovider", "-o", "usefixtures=chronosd_recorder"]
    assert "3 passed" in site.python("-m", "pytest", "test_shop.py", *options)


def test_each_test_begins_with_an_empty_recorder_and_keeps_it(project):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", FRESH_TESTS)
    site.append("test_functions.py", FRESH_FUNCTIONS)
    site.append("settings.py", "DATABASES = {'default': {'ENGINE': 'django.db.backends.sqlite3'}}\n")
    assert "Ran 4 tests" in site.python("-m", "django", "test", "--settings=settings", "test_shop")
    site.append("conftest.py", "from django.conf import settings\nsettings.configure()\n")
    assert "3 passed" in site.python("-m", "pytest", "test_functions.py", "-p", "no:cacheprovider")
