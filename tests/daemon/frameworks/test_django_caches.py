"""Native handlers and Django's cache backends."""

import pytest

from chronosd import TaskFailed
from tests.support.apps.django_project import IN_MEMORY, write_project
from tests.support.servers.memcached import memcached
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import asyncio, itertools, pathlib, threading, time

    from django.core.cache import cache, caches
    from django.utils import translation

    (imported,) = caches.all()
    translation.activate("en")
    threads, coroutines = threading.Barrier(10), asyncio.Barrier(10)

    def in_thread(task):
        number, language = task.args
        translation.activate(language)
        threads.wait()
        cache.set(number, number)
        return [[cache.get(number) for _ in range(20)], translation.get_language()]

    async def on_loop(task):
        number, language = task.args
        translation.activate(language)
        await coroutines.wait()
        await cache.aset(number, number)
        return [[await cache.aget(number) for _ in range(20)], translation.get_language()]

    def count_connections(task):
        (server,) = cache._cache.clients.values()
        return server.stats()[b"total_connections"]

    def leave_a_reply(task):
        (server,) = cache._cache.clients.values()
        server.sock.sendall(b"get absent\\r\\n")
        pathlib.Path("asked").touch()
        while True:
            time.sleep(0.01)

    def hold_a_connection(task):
        (server,) = imported._cache.clients.values()
        with server.client_pool.get_and_release() as connection:
            connection.version()
            pathlib.Path("held").touch()
            while not pathlib.Path("over").exists():
                time.sleep(0.01)
            return connection.sock is not None

    def take_steps(task):
        caches["default"] = imported  # asgiref hides it from other threads
        for number in itertools.count():
            task.step(f"step{number}", pathlib.Path("stepped").touch)
            time.sleep(0.1)
"""
KINDS = ("in_thread", "on_loop", "count_connections", "leave_a_reply", "hold_a_connection", "take_steps")


@pytest.fixture
def start(daemon):
    def start(use_pooling=False, **keys):
        kinds = {kind: f"handlers:{kind}" for kind in KINDS}
        site = daemon(handlers=HANDLERS, config={"handlers": kinds}, django="mysite.settings", **keys)
        cache = {"BACKEND": "django.core.cache.backends.memcached.PyMemcacheCache", "LOCATION": location}
        cache["OPTIONS"] = {"use_pooling": use_pooling}
        write_project(site.directory, {}, f"{IN_MEMORY}CACHES = dict(default={cache})")
        return site.start()

    with memcached() as location:
        yield start


@pytest.mark.memcached
@pytest.mark.parametrize("kind", ["on_loop", pytest.param("in_thread", marks=pytest.mark.slow)])
def test_each_task_reads_its_own_cached_value_and_language(start, client, kind):
    start(concurrency=10)
    calls = list(enumerate(["de", "fr", "it"] * 20))
    tasks = [client.enqueue(kind, call, retention="1h", max_retry=0) for call in calls]
    assert [client.result(task) for task in tasks] == [
        [[number] * 20, language] for number, language in calls
    ]


@pytest.mark.memcached
@pytest.mark.slow
def test_tasks_that_run_one_at_a_time_keep_their_connection_until_one_is_interrupted(start, client):
    def count_connections():
        return client.result(client.enqueue("count_connections", {}, retention="1h", max_retry=0))

    site = start(pools={"solo": {"queues": ["default"], "concurrency": 1}}, kill_grace="10m")
    first = count_connections()
    assert count_connections() == first
    waiting = client.enqueue("leave_a_reply", {})
    wait_until((site.directory / "asked").exists)
    client.cancel(waiting.id)
    assert count_connections() == first + 1


@pytest.mark.memcached
@pytest.mark.slow
def test_an_interrupted_task_does_not_close_the_pooled_connection_of_another(start, client):
    site = start(use_pooling=True, concurrency=10)
    holding = client.enqueue("hold_a_connection", {}, retention="1h", max_retry=0)
    stepping = client.enqueue("take_steps", {}, retention="1h")
    wait_until((site.directory / "held").exists)
    wait_until((site.directory / "stepped").exists)
    client.cancel(stepping.id)
    with pytest.raises(TaskFailed):
        client.result(stepping)
    (site.directory / "over").touch()
    assert client.result(holding) is True


COUNTERS = """
    from django.core.cache import cache
    from django_redis import get_redis_connection

    def count(task):
        return cache.incr("count", ignore_key_check=True)

    def wait_for_release(task):
        return get_redis_connection().blpop("release")[1].decode()
"""


def test_tasks_that_end_do_not_cut_off_a_task_that_uses_django_redis(daemon, client, fresh_server):
    kinds = {kind: f"handlers:{kind}" for kind in ("count", "wait_for_release")}
    site = daemon(
        handlers=COUNTERS, config={"handlers": kinds}, django="mysite.settings", workers=1, concurrency=10
    )
    cache = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": fresh_server.url}
    cache["OPTIONS"] = {"SOCKET_TIMEOUT": LONG_S}
    settings = f"{IN_MEMORY}CACHES = dict(default={cache})\nDJANGO_REDIS_CLOSE_CONNECTION = True"
    write_project(site.directory, {}, settings)
    site.start()
    with connect(fresh_server.url) as server:
        waiting = client.enqueue("wait_for_release", {}, retention="1h", max_retry=0)
        wait_until(lambda: server.info("clients")["blocked_clients"])
        counts = [client.enqueue("count", {}, retention="1h", max_retry=0) for _ in range(150)]
        assert sorted(map(client.result, counts)) == list(range(1, 151))
        server.rpush("release", "released")
    assert client.result(waiting) == "released"
