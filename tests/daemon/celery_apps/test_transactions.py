"""Celery's calls inside Django's ``atomic`` keep Celery's behaviour."""

DELAY = """
import django
from django.conf import settings
from django.db import transaction
from chronosd import default_client

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["chronosd.contrib.django"])
django.setup()
with transaction.atomic():
    found = default_client().status(add.delay(1, 1).id).state.label
"""


def test_delay_does_not_wait_for_the_commit(project):
    assert project().script(DELAY) == "pending"
