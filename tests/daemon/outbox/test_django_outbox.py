"""A Django project whose tasks cannot be lost: Redis may be away, and its processes may die."""

from collections.abc import Callable
from pathlib import Path

from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.apps.django_outbox import python as python
from tests.support.daemons.daemon import ROOT, Daemon
from tests.support.waiting import wait_until

SAVE = """
import sys
import django; django.setup()
from django.contrib.auth.models import User
from django.db import transaction
from chronosd import Client
from chronosd.contrib.django import enqueue_on_commit
from chronosd.contrib.django.models import OutboxTask

client = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
for number in range(20):
    using = "archive" if number % 2 else "default"
    with transaction.atomic(using):
        user = User.objects.using(using).create(username=f"user{number}")
        print(enqueue_on_commit(client, "count", {"user": user.pk}, using=using).id)
for using in ("default", "archive"):
    OutboxTask.objects.using(using).update(created_at=0)  # the daemon leaves young ones to this process
"""


def test_the_check_names_the_effect_of_a_missing_table_in_each_database(python: Callable[..., str]) -> None:
    python("-m", "django", "migrate", "-v0", "contenttypes", "--database", "archive")
    warnings = python("-m", "django", "check")
    for alias in ("default", "archive"):
        assert f"'{alias}' has no table chronosd_outbox, so a crash after a commit can lose" in warnings


ROUTER = """
class Router:
    def allow_migrate(self, db, app_label, **hints):
        return db == "default" or app_label != "chronosd"

DATABASE_ROUTERS = [Router()]
"""


def test_the_check_accepts_a_database_that_a_router_keeps_the_table_out_of(python, tmp_path: Path) -> None:
    settings = tmp_path / "settings.py"
    settings.write_text(settings.read_text() + ROUTER)
    for alias in ("default", "archive"):
        python("-m", "django", "migrate", "-v0", "--database", alias)
    assert "no issues" in python("-m", "django", "check")
    assert "no issues" in python("-m", "django", "check", "--database", "archive")


def test_twenty_rows_saved_without_redis_have_their_tasks_when_it_is_back(
    python: Callable[..., str],
    daemon: Callable[..., Daemon],
    fresh_server: EmbeddedServer,
    namespace: str,
    tmp_path: Path,
) -> None:
    assert "'default' has no table chronosd_outbox" in python("-m", "django", "check")
    python("-m", "django", "migrate", "-v0")
    python("-m", "django", "migrate", "-v0", "--database", "archive")
    assert "no issues" in python("-m", "django", "check")
    one = daemon(
        redis_url=fresh_server.url,
        env={"DJANGO_SETTINGS_MODULE": "settings"},
        pythonpath=[str(tmp_path), str(ROOT)],
        setup="chronosd.contrib.django:setup",
        django="settings",
        outbox={"every": "200ms"},
    ).start()
    fresh_server.kill()
    printed = python("-c", SAVE, fresh_server.url, namespace)
    assert "to Redis; a daemon will" in printed
    ids = [line for line in printed.splitlines() if len(line) == 36]
    fresh_server.start()
    wait_until(lambda: len(one.ledger.ends()) == 20)
    assert one.ledger.ends() == dict.fromkeys(ids, 1)


PAY = """
import sys
import django; django.setup()
from django.db import transaction
from chronosd import Client
from chronosd.contrib.django import enqueue_on_commit

client = Client(sys.argv[1], namespace=sys.argv[2], timeout=60, declarations=True)
with transaction.atomic(), transaction.atomic("archive"):
    print(enqueue_on_commit(client, "pay", 1).queue)
with transaction.atomic():
    print(enqueue_on_commit(client, "pay", 2).queue)
"""


def test_a_name_gets_the_published_options(python, runner, redis, redis_url, ns) -> None:
    runner.run(Publication(ns, ["ledger"], {"pay": PublishedKind({"queue": "ledger"})}).store())
    for alias in ("default", "archive"):
        python("-m", "django", "migrate", "-v0", "chronosd", "--database", alias)
    assert python("-c", PAY, redis_url, ns.prefix).split() == ["ledger"] * 2
    assert redis.xlen(ns.queue("ledger").stream) == 2
