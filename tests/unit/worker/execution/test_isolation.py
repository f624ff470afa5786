"""What the contexts of attempts share of asgiref's ``Local``."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from unittest.mock import Mock

import asgiref
import pytest
from asgiref.local import Local
from asgiref.sync import sync_to_async
from diskcache import DjangoCache
from django.core.cache import CacheHandler
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.memcached import PyMemcacheCache
from django.core.cache.backends.redis import RedisCache

from chronosd.contrib.django import connections
from chronosd.ipc.board import Board
from chronosd.testing import make_task
from chronosd.worker.execution.django_locals import owns_backends
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.isolation import context_factory

MEMCACHED = "django.core.cache.backends.memcached.PyMemcacheCache"


class UnknownCache(BaseCache):
    def __init__(self, _location, params):
        super().__init__(params)


class MeasuredCache(RedisCache):
    pass


class MeasuredDiskCache(DjangoCache):
    def get(self, *args, **kwargs):
        return super().get(*args, **kwargs)


class SharesItsClient:
    _cache = Mock()


class SharedMemcached(SharesItsClient, PyMemcacheCache):
    pass


class AssignedMemcached(PyMemcacheCache):
    def __init__(self, location, params):
        super().__init__(location, params)
        self._cache = SharesItsClient._cache


def is_shared(backends, *, is_concurrent=True):
    imports = Context()
    created = imports.run(backends.all)
    new_context = imports.run(context_factory, is_concurrent=is_concurrent)
    assert imports.run(backends.all) == created
    is_same = new_context().run(backends.all) == new_context().run(backends.all)
    for backend in created:
        if isinstance(backend, DjangoCache):
            backend.close()
    return is_same


@pytest.mark.parametrize(
    ("backend", "options", "is_safe"),
    [
        ("django.core.cache.backends.locmem.LocMemCache", {}, True),
        ("django.core.cache.backends.memcached.PyMemcacheCache", {}, False),
        ("django.core.cache.backends.memcached.PyMemcacheCache", {"use_pooling": True}, True),
        ("django.core.cache.backends.redis.RedisCache", {}, True),
        ("diskcache.DjangoCache", {}, True),
        (f"{__name__}.MeasuredCache", {}, True),
        (f"{__name__}.UnknownCache", {}, False),
    ],
)
def test_concurrent_attempts_share_only_thread_safe_caches(monkeypatch, tmp_path, backend, options, is_safe):
    monkeypatch.delitem(sys.modules, "celery.fixups.django", raising=False)  # another test may import it
    caches = CacheHandler({"default": {"BACKEND": backend, "LOCATION": str(tmp_path), "OPTIONS": options}})
    assert is_shared(caches) is is_safe
    assert is_shared(caches, is_concurrent=False)


@pytest.fixture
def project_caches(monkeypatch):
    """Makes the caches of a project without databases, from each alias's backend."""

    def make(location="", **backends):
        settings = {alias: {"BACKEND": name, "LOCATION": location} for alias, name in backends.items()}
        monkeypatch.setattr(connections, "caches", CacheHandler(settings))
        return connections.caches

    monkeypatch.setitem(vars(connections.connections), "settings", {})
    return make


def run_task(context, handler):
    return context.run(connections.close_connections, make_task(None), lambda _: handler())


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_task_closes_the_caches_that_it_has_created(project_caches, monkeypatch, is_concurrent):
    safe, closed = f"{__name__}.MeasuredCache", []
    caches = project_caches(unsafe=MEMCACHED, safe=safe, not_imported=safe)
    for backend in (BaseCache, PyMemcacheCache):
        monkeypatch.setattr(backend, "close", lambda cache: closed.append(cache))
    imports = Context()
    imports.run(lambda: (caches["unsafe"], caches["safe"]))
    unsafe, _, not_imported = run_task(
        imports.run(context_factory, is_concurrent=is_concurrent)(), caches.all
    )
    assert closed == [unsafe] * is_concurrent + [not_imported]


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_task_in_another_thread_closes_its_cache_unless_it_is_that_of_the_imports(
    project_caches, monkeypatch, is_concurrent
):
    caches, closed = project_caches(default=f"{__name__}.MeasuredCache"), []
    monkeypatch.setattr(BaseCache, "close", lambda cache: closed.append(cache))
    imports = Context()
    imported = imports.run(caches.all)
    new_context = imports.run(context_factory, is_concurrent=is_concurrent)
    with ThreadPoolExecutor(1) as thread:
        used = thread.submit(run_task, new_context(), caches.all).result()
    is_hidden = tuple(map(int, asgiref.__version__.split(".")[:2])) >= (3, 12)
    assert (used != imported, closed) == (is_hidden, used * is_hidden)


def test_an_async_task_also_closes_its_cache_in_the_thread_of_the_loop(project_caches, monkeypatch):
    """diskcache has a connection for each thread that has created or used the backend."""
    caches, threads = project_caches(default=MEMCACHED), set()
    monkeypatch.setattr(PyMemcacheCache, "close", lambda _: threads.add(threading.get_ident()))

    async def handler(_task):
        caches.all()
        return {threading.get_ident(), await sync_to_async(threading.get_ident)()}

    try:
        assert asyncio.run(connections.close_connections_async(make_task(None), handler)) == threads
    finally:
        connections.end_idle_threads()


@pytest.mark.parametrize(
    ("backend", "is_closed"),
    [
        (PyMemcacheCache, True),
        (DjangoCache, True),
        (MeasuredDiskCache, True),
        (SharedMemcached, False),
        (AssignedMemcached, False),
        (UnknownCache, False),
    ],
)
def test_a_task_closes_only_a_cache_that_is_known_to_own_its_connections(
    project_caches, tmp_path, backend, is_closed
):
    caches = project_caches(str(tmp_path), default=f"{backend.__module__}.{backend.__name__}")

    def handler():
        cache = caches["default"]
        cache.close = Mock(wraps=cache.close)
        return cache

    assert run_task(Context(), handler).close.called is is_closed


def test_a_cache_that_cannot_be_closed_does_not_fail_its_task(project_caches, monkeypatch):
    caches = project_caches(first=MEMCACHED, second=MEMCACHED)
    monkeypatch.setattr(PyMemcacheCache, "close", close := Mock(side_effect=OSError))
    assert len(run_task(Context(), caches.all)) == close.call_count == 2


def test_concurrent_attempts_do_not_share_a_pool_that_celery_closes_after_each_task():
    import celery.fixups.django  # noqa: F401 - as a Celery application does

    backend = "django.core.cache.backends.memcached.PyMemcacheCache"
    assert not is_shared(CacheHandler({"default": {"BACKEND": backend, "OPTIONS": {"use_pooling": True}}}))


@pytest.mark.parametrize(
    ("limit", "is_in_process", "is_alone"), [(1, False, True), (2, False, False), (1, True, False)]
)
def test_only_an_attempt_that_is_alone_in_its_process_inherits_and_owns_all_caches(
    tmp_path, limit, is_in_process, is_alone
):
    caches = CacheHandler({"default": {"BACKEND": f"{__name__}.UnknownCache"}})

    async def check(board):
        created = caches.all()
        executor = Executor(board, limit, print, print, is_in_process=is_in_process)
        executor.set_task_context(None, None, None, 0)
        attempt = executor.new_context()
        assert (attempt.run(caches.all) == created) is is_alone
        assert attempt.run(owns_backends.get) is is_alone

    with closing(Board.create(tmp_path / "board", 8, consumer="w", queues=("default",))) as board:
        asyncio.run(check(board))


def test_concurrent_attempts_do_not_share_an_unknown_task_backend():
    from django.tasks import TaskBackendHandler
    from django.tasks.backends.dummy import DummyBackend

    class UnknownBackend(DummyBackend):
        pass

    backends = TaskBackendHandler({"default": {}})
    backends.create_connection = lambda alias: UnknownBackend(alias, {})
    assert not is_shared(backends)


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_an_attempt_inherits_a_value_from_the_imports_and_not_from_another_attempt(is_concurrent):
    imports, local = Context(), Local()
    imports.run(setattr, local, "language", "en")
    new_context = imports.run(context_factory, is_concurrent=is_concurrent)
    new_context().run(setattr, local, "language", "de")
    assert new_context().run(getattr, local, "language") == "en"
