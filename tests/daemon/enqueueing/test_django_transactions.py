"""``using(transaction=alias)`` in a Django project."""

from chronosd import Inspector
from tests.support.apps.django_outbox import python as python

PROGRAM = """
import sys
import django; django.setup()
from asgiref.sync import async_to_sync
from django.core.management import call_command
from django.db import transaction
from chronosd import Client, Inspector, connect, handler, headers

@handler("ship")
def ship(name: str): ...

call_command("migrate", "chronosd", verbosity=0)
client = Client(sys.argv[1], namespace=sys.argv[2], timeout=60)
connect(client)
for alias in ("default", "archive"):  # the second has no outbox
    bound = ship.using(transaction=alias, queue=alias)
    with transaction.atomic(alias), headers.use({"tenant": alias}):
        bound.enqueue("sync")
        with transaction.atomic(alias):
            bound.enqueue("rolled back")
            transaction.set_rollback(True, alias)
        async_to_sync(bound.aenqueue)("async")
        assert Inspector.sharing(client).queue_stats(alias).pending == 0
"""


def test_the_commit_sends_tasks_with_the_headers_of_their_calls(python, client, redis_url, namespace):
    python("-c", PROGRAM, redis_url, namespace)
    inspector = Inspector.sharing(client)
    for alias in ("default", "archive"):
        tasks = [inspector.show_task(alias, one.id) for one in inspector.list_tasks(alias, "pending").tasks]
        assert [one.args["name"] for one in tasks] == ["sync", "async"]
        assert [one.headers for one in tasks] == [{"tenant": alias}] * 2
