"""What tasks in threads and greenlets inherit from the imports."""

import pytest

from tests.support.apps.celery_deployment import GREEN
from tests.support.servers.memcached import memcached

DJANGO = """
import threading

from asgiref.sync import async_to_sync
from django.core.cache import cache
from django.utils import translation

@signals.worker_init.connect
def set_language(**_):
    translation.activate("en")

together = threading.Barrier(10)

@app.task
def store_and_read(number, language):
    translation.activate(language)
    together.wait()
    async_to_sync(cache.aset)(number, number) if USES_ASYNC else cache.set(number, number)
    return [[cache.get(number) for _ in range(20)], translation.get_language()]
"""


@pytest.mark.memcached
@pytest.mark.parametrize(
    ("keys", "uses_async", "options"),
    [
        pytest.param(GREEN, False, {}, id="greenlets"),
        pytest.param(GREEN, False, {"use_pooling": True}, id="pooling", marks=pytest.mark.slow),
        pytest.param({"worker_pool": "threads"}, False, {}, id="threads", marks=pytest.mark.slow),
        pytest.param({"worker_pool": "threads"}, True, {}, id="async_to_sync", marks=pytest.mark.slow),
    ],
)
def test_each_task_reads_its_own_cached_value_and_language(deploy, keys, uses_async, options):
    program = f"USES_ASYNC = {uses_async}\n{DJANGO}"
    side = deploy(program, threads=10, env={"DJANGO_SETTINGS_MODULE": "settings"}, **keys)
    calls = list(enumerate(["de", "fr", "it"] * 20))
    with memcached() as location:
        backend = "django.core.cache.backends.memcached.PyMemcacheCache"
        caches = {"default": {"BACKEND": backend, "LOCATION": location, "OPTIONS": options}}
        (side.directory / "settings.py").write_text(f"SECRET_KEY = 'only for tests'\nCACHES = {caches}")
        found = side.start().script(f"""
            sent = [store_and_read.delay(*call) for call in {calls}]
            found = [outcome(result) for result in sent]
        """)
    assert found == [["SUCCESS", [[number] * 20, language]] for number, language in calls]


@pytest.mark.parametrize(
    "keys", [pytest.param(GREEN, marks=pytest.mark.slow), {}], ids=["greenlets", "threads"]
)
def test_a_task_starts_without_the_variables_of_the_imports(deploy, keys):
    program = """
        from contextvars import ContextVar

        seen = ContextVar("seen")
        seen.set([0])

        @app.task
        def append(number):
            (numbers := seen.get([])).append(number)
            return numbers
    """
    side = deploy(program, threads=2, **keys).start()
    assert side.script("outcome(append.delay(1)); found = outcome(append.delay(2))") == ["SUCCESS", [2]]


@pytest.mark.slow
def test_a_task_in_a_thread_keeps_the_tags_that_the_imports_have_given_sentry(deploy):
    program = """
        import sentry_sdk

        def keep_tags(event, _hint):
            note("event", text=event.get("tags", {}).get("region"))

        sentry_sdk.init("http://key@127.0.0.1:1/1", before_send=keep_tags, auto_enabling_integrations=False)
        sentry_sdk.set_tag("region", "north")

        @app.task
        def report():
            sentry_sdk.capture_message("low stock")
    """
    side = deploy(program, threads=2).start()
    side.script("outcome(report.delay())")
    assert side.notes("event", "-") == ["north"]
