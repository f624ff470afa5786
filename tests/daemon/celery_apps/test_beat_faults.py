"""Three daemons with ``beat`` repeat no occurrence, with each of the usual schedulers."""

import pytest

from tests.support.apps.celery_beat import IN_SETTINGS, Hosts
from tests.support.servers.databases import database

pytestmark = pytest.mark.slow


def disturb(hosts):
    hosts.start()
    hosts.reload_leader()
    hosts.kill_leader()
    hosts.freeze_leader()
    hosts.reload_leader()


def test_with_the_default_scheduler(tmp_path, redis_url, namespace):
    with Hosts(tmp_path, 3, IN_SETTINGS, redis_url=redis_url, namespace=namespace) as hosts:
        disturb(hosts)


DJANGO = """
import django
from django.conf import settings

server = {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", "USER": "shop"}
server["HOST"] = app.conf.folder
settings.configure(INSTALLED_APPS=["django_celery_beat"], DATABASES={"default": server}, USE_TZ=True)
django.setup()
"""


@pytest.mark.databases
@pytest.mark.django_celery_beat
def test_with_django_celery_beat_on_postgresql(tmp_path, redis_url, namespace):
    with database("postgresql") as server:
        settings = {"beat_scheduler": "django", "folder": server.folder}
        with Hosts(tmp_path, 3, DJANGO, settings, redis_url=redis_url, namespace=namespace) as hosts:
            hosts.daemons[0].script("""
                from django.core.management import call_command
                from django_celery_beat.models import IntervalSchedule, PeriodicTask

                call_command("migrate", verbosity=0)
                daily = IntervalSchedule.objects.create(every=DAY, period="seconds")
                PeriodicTask.objects.bulk_create(
                    PeriodicTask(name=n, task="shop.tick", args=f"[{n}]", interval=daily, last_run_at=at)
                    for n, at in last_runs().items()
                )
            """)
            disturb(hosts)


def test_with_redbeat(tmp_path, redis_url, namespace):
    settings = {
        "beat_scheduler": "redbeat.RedBeatScheduler",
        "beat_max_loop_interval": 2,  # a fifth of its lock's length
        "redbeat_redis_url": redis_url,
        "redbeat_key_prefix": f"{namespace}:redbeat:",
    }
    with Hosts(tmp_path, 3, "", settings, redis_url=redis_url, namespace=namespace) as hosts:
        hosts.daemons[0].script("""
            from redbeat import RedBeatSchedulerEntry

            for n, at in last_runs().items():
                RedBeatSchedulerEntry(str(n), "shop.tick", DAY, args=[n], last_run_at=at, app=app).save()
        """)
        disturb(hosts)
