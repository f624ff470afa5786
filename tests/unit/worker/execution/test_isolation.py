"""What the contexts of attempts share of asgiref's ``Local``."""

import sys
from contextvars import Context

import pytest
from asgiref.local import Local
from django.core.cache import CacheHandler
from django.core.cache.backends.base import BaseCache
from django.core.cache.backends.redis import RedisCache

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
