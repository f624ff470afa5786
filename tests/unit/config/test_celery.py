"""The defaults that the key ``celery`` changes, and the waits that its long stop must not lengthen."""

from pathlib import Path

import pytest

from chronosd.config.cpus import usable_cpus
from chronosd.config.load import parse
from chronosd.config.pools import pools_of
from chronosd.errors import ConfigError

CPUS = usable_cpus()


def config_of(text):
    return parse(f"queues: [celery]\n{text}", source="chronos.yaml", base=Path("/srv"), env={})


def test_the_file_overrides_the_defaults_of_the_key():
    config = config_of("celery: shop:app\npreload: false")
    assert (config.preload, config.concurrency, config.max_payload) == (False, 1, 32 << 20)


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("celery: shop:app", (86400, 90, 25)),
        ("celery: shop:app\nshutdown_timeout: 1h", (3600, 3600, 3600)),
        ("handlers: [shop]", (25, 25, 25)),
    ],
)
def test_the_long_default_is_only_for_running_tasks_outside_systemd(text, seconds):
    config = config_of(text)
    assert (config.shutdown_timeout, config.systemd_shutdown_timeout, config.cleanup_timeout) == seconds


def test_only_with_the_key_does_the_default_pool_use_the_main_thread():
    texts = ("celery: shop:app", "celery: shop:app\nconcurrency: 2", "handlers: [shop]\nconcurrency: 1")
    assert [pools_of(config_of(text))["default"].uses_main_thread for text in texts] == [True, False, False]


def test_the_key_turns_the_overlap_off_and_gives_the_root_logger_celerys_level():
    texts = (
        "celery: shop:app",
        "celery: shop:app\noverlap_workers: true\nlog: {root_level: info}",
        "handlers: [a]",
    )
    found = [(config.overlap_workers, config.root_level) for config in map(config_of, texts)]
    assert found == [(False, "warning"), (True, "info"), (True, None)]


@pytest.mark.parametrize(
    ("application", "text", "expected"),
    [
        ("prefork", "", ("prefork", CPUS, 1, False)),
        ("solo", "", ("solo", 1, 1, False)),
        ("threads", "", ("threads", 1, CPUS, False)),
        ("threads", "workers: 3\nconcurrency: 7", ("threads", 3, 7, False)),
        ("threads", "worker_pool: prefork", ("prefork", CPUS, 1, False)),
        ("threads", "pools: {p: {queues: [celery], concurrency: 7}}", ("threads", 1, 7, False)),
        ("threads", "pools: {p: {queues: [celery], worker_pool: prefork}}", ("prefork", CPUS, 1, False)),
        ("prefork", "worker_pool: gevent", ("gevent", 1, CPUS, True)),
        ("gevent", "greenlets: false", ("gevent", 1, CPUS, False)),
    ],
)
def test_a_pool_follows_the_file_or_else_the_application_and_has_celerys_size(application, text, expected):
    (pool,) = pools_of(config_of(f"celery: shop:app\n{text}").with_application_pool(application)).values()
    assert (pool.worker_pool, pool.workers, pool.concurrency, pool.is_green) == expected


def test_beat_needs_a_celery_application():
    assert config_of("celery: shop:app\nbeat: true").beat
    assert not config_of("handlers: [shop]\nbeat: false").beat
    with pytest.raises(ConfigError, match="beat: needs the key `celery`"):
        config_of("handlers: [shop]\nbeat: true")


@pytest.mark.parametrize("key", ["worker_pool: solo", "pools: {gpu: {queues: [celery], worker_pool: solo}}"])
def test_worker_pool_needs_the_key_celery_and_has_no_effect_if_that_is_null(key):
    text = f"handlers: [app]\n{key}\n"
    with pytest.raises(ConfigError, match="worker_pool: needs the key `celery`"):
        config_of(text)
    config = config_of(text + "celery: null")
    assert [pool.worker_pool for pool in pools_of(config).values()] == [None]
