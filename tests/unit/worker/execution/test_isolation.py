"""What the contexts of attempts share of asgiref's ``Local``."""

import asyncio
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context

import pytest
from asgiref.local import Local
from django.core.cache import CacheHandler
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCache

from chronosd.contrib.django import connections
from chronosd.ipc.board import Board
from chronosd.testing import make_task
from chronosd.worker.execution.django_locals import owns_backends
from chronosd.worker.execution.execute import Executor
from chronosd.worker.execution.isolation import context_factory


class UnknownCache(BaseCache):
    def __init__(self, _location, params):
        super().__init__(params)


class MeasuredCache(RedisCache):
    pass


def is_shared(backends, *, is_concurrent=True):
    imports = Context()
    created = imports.run(backends.all)
    new_context = imports.run(context_factory, is_concurrent=is_concurrent)
    assert imports.run(backends.all) == created
    return new_context().run(backends.all) == new_context().run(backends.all)


@pytest.mark.parametrize(
    ("backend", "options", "is_safe"),
    [
        ("django.core.cache.backends.locmem.LocMemCache", {}, True),
        ("django.core.cache.backends.memcached.PyMemcacheCache", {}, False),
        ("django.core.cache.backends.memcached.PyMemcacheCache", {"use_pooling": True}, True),
        ("django.core.cache.backends.redis.RedisCache", {}, True),
        (f"{__name__}.MeasuredCache", {}, True),
        (f"{__name__}.UnknownCache", {}, False),
    ],
)
def test_concurrent_attempts_share_only_thread_safe_caches(monkeypatch, backend, options, is_safe):
    monkeypatch.delitem(sys.modules, "celery.fixups.django", raising=False)  # another test may import it
    caches = CacheHandler({"default": {"BACKEND": backend, "OPTIONS": options}})
    assert is_shared(caches) is is_safe
    assert is_shared(caches, is_concurrent=False)


@pytest.mark.parametrize("is_concurrent", [False, True])
@pytest.mark.parametrize("backend", ["django.core.cache.backends.redis.RedisCache", "diskcache.DjangoCache"])
def test_attempts_in_other_threads_get_the_thread_safe_cache_of_the_imports(tmp_path, backend, is_concurrent):
    caches = CacheHandler({"default": {"BACKEND": backend, "LOCATION": str(tmp_path)}})
    imports = Context()
    (created,) = imports.run(caches.all)
    new_context = imports.run(context_factory, is_concurrent=is_concurrent)
    with closing(created), ThreadPoolExecutor(1) as thread:
        assert thread.submit(new_context().run, caches.all).result() == [created]


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_task_closes_the_caches_that_no_other_task_gets(monkeypatch, is_concurrent):
    backends = {"own": f"{__name__}.UnknownCache", "shared": f"{__name__}.MeasuredCache"}
    caches, closed = CacheHandler({alias: {"BACKEND": name} for alias, name in backends.items()}), []
    monkeypatch.setattr(BaseCache, "close", lambda cache: closed.append(type(cache)))
    monkeypatch.setattr(connections, "caches", caches)
    monkeypatch.setitem(vars(connections.connections), "settings", {})  # a project without databases
    imports = Context()
    imports.run(caches.all)
    attempt = imports.run(context_factory, is_concurrent=is_concurrent)()
    attempt.run(connections.close_connections, make_task(None), lambda _: caches.all())
    assert closed == [UnknownCache] * is_concurrent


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
        executor.equip(None, None, None, 0)
        attempt = executor.new_context()
        assert (attempt.run(caches.all) == created) is is_alone
        assert attempt.run(owns_backends.get) is is_alone

    with closing(Board.create(tmp_path / "board", 8, consumer="w", queues=("default",))) as board:
        asyncio.run(check(board))


@pytest.mark.django6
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
