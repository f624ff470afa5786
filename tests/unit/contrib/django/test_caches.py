"""Which of Django's caches would delete the tasks."""

import subprocess
import sys
from types import SimpleNamespace

import pytest
from django.core.cache.backends.redis import RedisCache

from chronosd.config.load import load, load_code
from chronosd.contrib.django import caches
from tests.support.waiting import LONG_S

REDIS = "django.core.cache.backends.redis.RedisCache"


@pytest.fixture
def problems(tmp_path, monkeypatch):
    def problems(url, cache):
        (tmp_path / "chronos.yaml").write_text(f"redis: {url}\nqueues: [default]\ndjango: settings\n")
        monkeypatch.setattr(caches, "settings", SimpleNamespace(configured=True, CACHES={"pages": cache}))
        return list(caches.cache_problems(load(tmp_path / "chronos.yaml")))

    return problems


@pytest.mark.parametrize("database", [0, 1])
@pytest.mark.parametrize("options", [{}, {"db": "1"}])
@pytest.mark.parametrize(
    "location",
    [
        "redis://cache",
        "redis://cache/",
        "redis://:hunter2@CACHE:6379/0",
        "redis://cache/1",
        "redis://cache/0?db=1",
        "redis://cache:6380",
        "redis://cache/1,redis://replica/1",
        ["redis://primary", "redis://cache"],
    ],
)
def test_the_error_follows_the_database_that_django_would_flush(problems, location, options, database):
    given = (
        RedisCache(location, {"OPTIONS": options})._cache._get_connection_pool(write=True).connection_kwargs
    )
    flushed = given["host"], given.get("port", 6379), int(given.get("db", 0))
    found = problems(
        f"redis://cache/{database}", {"BACKEND": REDIS, "LOCATION": location, "OPTIONS": options}
    )
    assert len(found) == (flushed == ("cache", 6379, database))
    assert all("CACHES['pages']" in text and "hunter2" not in text for text in found)


@pytest.mark.parametrize(
    ("url", "backend", "location", "count"),
    [
        ("redis://localhost", "django_redis.cache.RedisCache", "redis://127.0.0.1:6379/0", 1),
        ("redis+sentinel://a,b/main/2", "django_redis.cache.RedisCache", "redis://main/2", 1),
        ("redis+cluster://a,b", "shop.Cache", "valkey://b", 1),
        ("unix:///run/redis.sock", REDIS, "unix:///run/redis.sock?db=0", 1),
        ("redis://cache", "django.core.cache.backends.dummy.DummyCache", "redis://cache", 0),
        ("redis://cache", "shop.Memcached", "cache:6379", 0),
        ("redis://cache", "shop.Cache", [("cache", 6379)], 0),
        ("redis://cache", "shop.Cache", {"host": "cache"}, 0),
        ("redis://cache", REDIS, None, 0),
    ],
)
def test_other_backends_and_servers(problems, url, backend, location, count):
    assert len(problems(url, {"BACKEND": backend, "LOCATION": location})) == count


def test_the_default_url_does_not_stand_in_for_that_of_a_file_with_mistakes(problems, tmp_path):
    assert problems("redis://tasks/0", {"BACKEND": REDIS, "LOCATION": "redis://127.0.0.1:6379/0"}) == []
    assert list(caches.cache_problems(load_code(tmp_path / "chronos.yaml"))) == []


@pytest.mark.integration
def test_inline_tests_run_although_the_cache_has_the_default_url(tmp_path):
    """Nothing connects to that URL."""
    cache = {"BACKEND": REDIS, "LOCATION": "redis://127.0.0.1:6379/0"}
    (tmp_path / "settings.py").write_text(f"SECRET_KEY = 'test'\nCACHES = dict(default={cache})")
    (tmp_path / "chronos.yaml").write_text("queues: [q]\ndjango: settings\nhandlers: {k: 'builtins:repr'}")
    source = "import chronosd.testing as t; t.RecordingClient.from_config('chronos.yaml', inline=True)"
    subprocess.run([sys.executable, "-c", source], cwd=tmp_path, check=True, timeout=LONG_S)


@pytest.mark.integration
def test_a_worker_is_refused_in_a_project_without_the_app(tmp_path):
    url = f"unix://{tmp_path}/no-server.sock"
    source = f"""if True:
        import django.conf, chronosd
        django.conf.settings.configure(CACHES=dict(default=dict(BACKEND={REDIS!r}, LOCATION={url!r})))
        with chronosd.Worker(handlers=dict(k="builtins:repr"), redis={url!r}, startup_timeout=1): pass
    """
    ended = subprocess.run([sys.executable, "-c", source], capture_output=True, text=True, timeout=LONG_S)
    assert "allow_shared_cache" in ended.stderr
