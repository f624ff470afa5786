"""The names that Sentry's events get, in a Django project whose tasks run queries."""

import json

import pytest

from tests.support.apps.django_project import write_project
from tests.support.daemons.running import Application
from tests.support.lines import complete_lines
from tests.support.manual.documents import blocks
from tests.support.waiting import wait_until

SETTINGS = """
del TASKS
import json, sys, sentry_sdk

sys.modules["openai"] = None  # Sentry would import it, which takes seconds

class Discard(sentry_sdk.transport.Transport):
    def capture_envelope(self, envelope): ...

def note(event, hint):
    with open("events", "a") as file:
        print(json.dumps([event["tags"]["chronosd.kind"], event.get("transaction")]), file=file)

sentry_sdk.init("http://key@127.0.0.1:1/1", transport=Discard, before_send=note, traces_sample_rate=%r)
"""
TASKS = """
    import sentry_sdk
    from asgiref.sync import sync_to_async
    from chronosd import handler
    from django.db import connection

    def query():
        with connection.cursor() as cursor:
            cursor.execute("SELECT 1")

    def fail():
        query()
        raise LookupError

    query()

    @handler("plain")
    def plain():
        fail()

    @handler("no_query")
    def no_query():
        raise LookupError

    @handler("awaiting")
    async def awaiting():
        await sync_to_async(fail)()

    @handler("current")
    def current():
        sentry_sdk.Scope.get_current_scope().set_transaction_name("chosen")
        fail()

    @handler("isolation")
    def isolation():
        sentry_sdk.Scope.get_isolation_scope().set_transaction_name("chosen")
        fail()

    @handler("span")
    def span():
        with sentry_sdk.start_span(name="chosen"):
            query()
            sentry_sdk.capture_message("within")

    @handler("traced")
    def traced():
        return sentry_sdk.get_current_span() is not None
"""


@pytest.fixture
def start(daemon, client):
    def start(sample_rate, **keys):
        one = daemon(config={"django": "mysite.settings", "handlers": {}, **keys})
        (recipe,) = (block for block in blocks("runtime", "python") if "start_span" in block)
        files = {"tasks.py": TASKS, "tracing.py": "import sentry_sdk\n" + recipe}
        write_project(one.directory, files, SETTINGS % sample_rate)
        (one.directory / "events").touch()
        return Application(one.start(), client)

    return start


def names(app, kinds):
    for kind in kinds:
        app.enqueue(kind)
    events = app.daemon.directory / "events"
    wait_until(lambda: events.read_text().count("\n") >= len(kinds))
    return dict(map(json.loads, complete_lines(events.read_text())))


@pytest.mark.parametrize("sample_rate", [None, 1.0])
def test_an_event_is_named_after_the_kind_unless_the_handler_has_chosen_a_name(start, sample_rate):
    expected = {kind: kind for kind in ("plain", "no_query", "awaiting")}
    expected |= dict.fromkeys(("current", "isolation", "span"), "chosen")
    app = start(sample_rate)
    assert names(app, expected) == expected
    assert app.call("traced") is False


def test_the_middleware_of_the_manual_opens_a_span(start):
    app = start(1.0, middleware=["shop.tracing:traced", "shop.tracing:traced_async"])
    assert app.call("traced") is True
    assert names(app, ["plain"]) == {"plain": "plain"}
