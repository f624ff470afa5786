"""The private names of Django and asgiref, and the patch of unittest, still have their effects."""

import asyncio
import inspect
import sys
import threading
import unittest

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.handlers.base import BaseHandler
from django.http import HttpRequest, HttpResponse
from django.test import SimpleTestCase
from django.test.utils import setup_test_environment, teardown_test_environment
from django.urls import path

from chronosd import InvalidTask
from chronosd.contrib.django import connections, recording
from chronosd.functions.default_client import is_django_test
from chronosd.handlers.schedules import check_caller
from chronosd.testing import make_task
from chronosd.testing.inline_worker import _as_loop_of_asgiref
from tests.support.apps.django_settings import default_settings as default_settings


def test_django_s_test_environment_is_recognized(default_settings):
    assert not is_django_test()
    setup_test_environment()
    try:
        assert is_django_test()
    finally:
        teardown_test_environment()


@pytest.mark.parametrize("is_async", [False, True])
def test_a_view_of_django_is_recognized(default_settings, is_async):
    def view(request):
        with pytest.raises(InvalidTask, match="no effect in a view"):
            check_caller(print, "shop", sys._getframe())
        return HttpResponse(status=204)

    async def async_view(request):
        return view(request)

    default_settings.DEBUG_PROPAGATE_EXCEPTIONS = True
    request, handler = HttpRequest(), BaseHandler()
    request.path_info, request.urlconf = "/", (path("", async_view if is_async else view),)
    default_settings.ROOT_URLCONF = request.urlconf
    handler.load_middleware(is_async=is_async)
    response = asyncio.run(handler.get_response_async(request)) if is_async else handler.get_response(request)
    assert response.status_code == 204


def test_asgiref_gives_concurrent_tasks_their_own_threads_and_a_later_task_an_idle_one(
    default_settings, monkeypatch
):
    async def main():
        barrier = asyncio.Barrier(2)

        async def handler(task):
            await barrier.wait()
            return await sync_to_async(threading.current_thread)()

        def two():
            return asyncio.gather(
                *(connections.close_connections_async(make_task(None), handler) for _ in "ab")
            )

        return set(await two()), set(await two())

    monkeypatch.setattr(connections, "_idle_threads", [])
    first, second = asyncio.run(main())
    for executor in connections._idle_threads:
        executor.shutdown()
    assert len(first) == 2
    assert second == first


def test_asgiref_runs_an_inline_task_in_the_loop_of_the_lifespan():
    async def find_loop():
        return asyncio.get_running_loop()

    def inline(loop):
        with _as_loop_of_asgiref(loop):
            return async_to_sync(find_loop)()

    async def main():
        loop = asyncio.get_running_loop()
        assert await loop.run_in_executor(None, inline, loop) is loop

    asyncio.run(main())


def test_each_of_djangos_test_cases_begins_by_forgetting_the_recorded_tasks(default_settings, monkeypatch):
    events = []

    class Case(SimpleTestCase):
        def runTest(self):  # noqa: N802 - the name is unittest's
            events.append("test")

    monkeypatch.setattr(unittest.TestCase, "run", inspect.unwrap(unittest.TestCase.run))
    clean_up = inspect.unwrap(unittest.TestCase.doClassCleanups.__func__)
    monkeypatch.setattr(unittest.TestCase, "doClassCleanups", classmethod(clean_up))
    monkeypatch.setattr(recording, "reset", lambda: events.append("reset"))
    recording._reset_between_test_cases.__wrapped__()
    unittest.TestSuite([Case(), Case()]).run(unittest.TestResult())
    assert events == ["reset", "test", "reset", "test", "reset"]
