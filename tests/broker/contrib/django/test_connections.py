"""What the end of a task does to the connections of Django's caches in Redis."""

from contextlib import closing
from contextvars import Context

import pytest
from django.conf import LazySettings
from django.core.cache import CacheHandler
from django_redis.cache import RedisCache as DjangoRedisCache
from django_redis.pool import ConnectionFactory
from redis import ConnectionPool

from chronosd.contrib.django import connections
from chronosd.testing import make_task
from tests.support.waiting import LONG_S, wait_until

BUILT_IN = "django.core.cache.backends.redis.RedisCache"


class MeasuredCache(DjangoRedisCache):
    pass


class SharedPool(ConnectionPool):
    shared = None

    @classmethod
    def from_url(cls, url, **options):
        cls.shared = cls.shared or super().from_url(url, **options)
        return cls.shared


@pytest.fixture
def make_caches(monkeypatch, redis_url):
    """Makes the caches of a project without databases."""

    def make(backend, **options):
        cache = {"BACKEND": backend, "LOCATION": redis_url, "OPTIONS": options}
        monkeypatch.setattr(connections, "caches", CacheHandler({"default": cache}))
        return connections.caches

    settings = LazySettings()
    settings.configure(DJANGO_REDIS_CLOSE_CONNECTION=True)
    for module in ("cache", "client.default", "pool"):
        monkeypatch.setattr(f"django_redis.{module}.settings", settings)
    monkeypatch.setattr(ConnectionFactory, "_pools", {})
    monkeypatch.setitem(vars(connections.connections), "settings", {})
    return make


def run_task(handler):
    return Context().run(connections.close_connections, make_task(None), lambda _: handler())


@pytest.mark.parametrize("backend", ["django_redis.cache.RedisCache", f"{__name__}.MeasuredCache"])
def test_a_task_leaves_the_connection_of_another_to_django_redis_open(make_caches, namespace, backend):
    caches = make_caches(backend, SOCKET_TIMEOUT=LONG_S)

    def wait_for_another_task():
        client = caches["default"].client.get_client()
        with closing(client.connection_pool), client.client() as held:
            before = held.client_id()
            run_task(lambda: caches["default"].get(namespace))
            return before, held.client_id()

    before, after = run_task(wait_for_another_task)
    assert after == before


def test_a_task_disconnects_the_built_in_cache_that_it_has_created(make_caches, redis):
    caches = make_caches(BUILT_IN, socket_timeout=LONG_S)

    def connect():
        client = caches["default"]._cache.get_client()
        return client, client.client_id()

    _kept_from_the_collector, client_id = run_task(connect)
    wait_until(lambda: not redis.client_list(client_id=[str(client_id)]))


def test_a_task_leaves_a_custom_pool_of_the_built_in_cache_open(make_caches, monkeypatch):
    monkeypatch.setattr(SharedPool, "shared", None)
    caches = make_caches(BUILT_IN, socket_timeout=LONG_S, pool_class=SharedPool)

    def connect():
        return caches["default"]._cache.get_client().client_id()

    first, second = run_task(connect), run_task(connect)
    SharedPool.shared.disconnect()
    assert second == first
