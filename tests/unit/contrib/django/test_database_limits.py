"""Which databases cannot serve as many tasks as the workers run."""

import copy
import os
import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest

from chronosd.config.load import load
from chronosd.config.pools import pools_of, select_pools, worker_config
from chronosd.contrib.django import database_limits

SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}
POOLS = "workers: 1\nconcurrency: 1\npools: {mail: {queues: [mail], concurrency: %d}}"


def pooled(pool, engine="django.db.backends.postgresql"):
    return {"ENGINE": engine, "OPTIONS": {"pool": pool}}


@pytest.fixture
def warnings(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def warnings(database, keys="", *, narrow=lambda config: config, is_in_process=False, **others):
        (tmp_path / "chronos.yaml").write_text(f"queues: [default, mail]\ndjango: settings\n{keys}")
        databases = {"default": database, **others}
        monkeypatch.setattr(database_limits, "settings", SimpleNamespace(DATABASES=copy.deepcopy(databases)))
        config = narrow(load(tmp_path / "chronos.yaml"))
        found = list(database_limits.database_warnings(config, is_in_process=is_in_process))
        assert databases == database_limits.settings.DATABASES, "no setting is changed"
        return found

    return warnings


def first_worker(config):
    return worker_config(config, pools_of(config)["default"])


@pytest.mark.parametrize(
    ("keys", "count"),
    [
        ("", 1),
        ("workers: 1\nconcurrency: auto", 1),
        ("workers: 2\nconcurrency: 1", 1),
        (POOLS % 1, 1),
        ("workers: 1\nconcurrency: 1", 0),
    ],
)
def test_sqlite_is_named_if_several_tasks_can_run(warnings, keys, count):
    assert len(warnings(SQLITE, keys)) == len(warnings(SQLITE, keys, narrow=first_worker)) == count


@pytest.mark.parametrize(
    ("options", "count"),
    [
        ({"transaction_mode": "IMMEDIATE"}, 1),
        ({"timeout": 60}, 1),
        ({"transaction_mode": "DEFERRED", "timeout": 60}, 1),
        ({"transaction_mode": "IMMEDIATE", "timeout": 60, "init_command": "PRAGMA busy_timeout=5000"}, 1),
        ({"transaction_mode": "IMMEDIATE", "init_command": "PRAGMA busy_timeout = 60000;"}, 0),
        ({"transaction_mode": "immediate", "timeout": 60}, 0),
        ({"transaction_mode": "EXCLUSIVE", "timeout": 20}, 0),
        ({"init_command": "PRAGMA query_only = ON"}, 0),
    ],
)
def test_sqlite_needs_both_the_mode_and_a_longer_timeout(warnings, options, count):
    assert len(warnings(SQLITE | {"OPTIONS": options})) == count


@pytest.mark.parametrize(
    "name",
    [
        "db",
        "mode=ro",
        "file:db",
        "file:db?mode=rw",
        "file:db?immutable=0",
        "file:db?mode=ro",
        "file:db?cache=shared&immutable=1",
        ":memory:",
        "file::memory:?cache=shared",
        "file:memorydb_default?mode=memory&cache=shared",
    ],
)
def test_the_warning_follows_whether_sqlite_writes_to_a_file(warnings, tmp_path, name):
    (tmp_path / "db").touch()
    with closing(sqlite3.connect(name, uri=True)) as connection:
        try:
            connection.execute("CREATE TABLE orders (id)")
            file = connection.execute("PRAGMA database_list").fetchone()[2]
        except sqlite3.OperationalError:
            file = ""
    assert len(warnings(SQLITE | {"NAME": name})) == os.path.isfile(file)


def test_a_file_without_write_permission_is_named_only_to_root(warnings, tmp_path):
    (tmp_path / SQLITE["NAME"]).touch(0o444)
    assert len(warnings(SQLITE)) == (os.geteuid() == 0)


def test_the_advice_for_sqlite_names_its_options(warnings):
    (warning,) = warnings(SQLITE, POOLS % 1)
    assert "transaction_mode" in warning
    assert "CONN_MAX_AGE" in warning


@pytest.mark.databases
@pytest.mark.parametrize(
    "pool", [True, {"timeout": 1}, {"min_size": 16}, {"min_size": 2, "max_size": None}, {"max_size": 15}]
)
def test_the_warning_follows_the_size_of_psycopgs_pool(warnings, pool):
    from psycopg_pool import ConnectionPool

    size = ConnectionPool(open=False, **({} if pool is True else pool)).max_size
    found = warnings(pooled(pool))
    assert len(found) == (size < 16)
    assert all(f"of size {size}," in text and "max_size to 17 " in text for text in found)


@pytest.mark.parametrize(
    ("keys", "options", "advised"),
    [
        ("workers: 8\nconcurrency: 4", {}, None),
        ("concurrency: 5", {}, 6),
        (POOLS % 4, {}, None),
        (POOLS % 4, {"is_in_process": True}, 6),
        (POOLS % 32, {}, 33),
        (POOLS % 32, {"narrow": first_worker}, 33),
        (POOLS % 32, {"narrow": lambda config: select_pools(config, ["default"])}, None),
    ],
)
def test_a_pool_is_compared_with_the_tasks_of_the_busiest_process(warnings, keys, options, advised):
    found = warnings(pooled(True), keys, **options)
    assert [f"max_size to {advised} " in text for text in found] == ([True] if advised else [])


def test_each_database_is_judged_by_itself(warnings):
    found = warnings(
        {},
        mistaken=pooled({"max_size": "8"}),
        unpooled=pooled(False),
        maps=pooled(True, "django.contrib.gis.db.backends.postgis"),
        tiles=SQLITE | {"ENGINE": "django.contrib.gis.db.backends.spatialite"},
    )
    assert [text.split()[0] for text in found] == ["DATABASES['maps']", "DATABASES['tiles']"]


@pytest.mark.parametrize(("top_level", "of_pool", "count"), [(16, 2, 1), (2, 16, 1), (2, 3, 0)])
def test_the_workers_of_all_pools_warn_as_check_does(warnings, top_level, of_pool, count):
    def named_worker(config):
        return worker_config(config, pools_of(config)["first"])

    keys = f"concurrency: {top_level}\npools: {{first: {{queues: [default], concurrency: {of_pool}}}"
    keys += ", second: {queues: [mail]}}"
    of_check = warnings(pooled(True), keys)
    assert len(of_check) == count
    assert warnings(pooled(True), keys, narrow=named_worker) == of_check
