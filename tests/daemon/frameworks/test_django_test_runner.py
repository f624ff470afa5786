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


def test_only_an_explicit_client_or_marker_reaches_the_server(project, queue):
    site = project("django", ["queues: [default]\nhandlers: [test_shop]\n"])
    site.append("test_shop.py", TESTS)
    site.append("settings.py", "SECRET_KEY = 'x'\n")
    assert "Ran 3 tests" in site.python("-m", "django", "test", "--settings=settings", "test_shop")
    assert queue.redis.xlen(queue.keys.stream) == 1
    site.append("conftest.py", "from django.conf import settings\nsettings.configure()\n")
    site.python("-m", "pytest", "test_shop.py::test_marked", "-p", "no:cacheprovider")
    assert queue.redis.xlen(queue.keys.stream) == 2
