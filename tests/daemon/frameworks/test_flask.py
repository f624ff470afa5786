"""The application of the page "flask"."""

import pytest

from tests.daemon.frameworks.conftest import poll
from tests.support.waiting import LONG_S

pytestmark = pytest.mark.frameworks

IN_SHELL = "from shop import *\ncreate_app().app_context().push()\n"

ASYNC_TASK = """
@handler(retention="1h")
async def currency():
    return current_app.config["CURRENCY"]
"""
TRANSACTIONS = """
from chronosd.client.outbox.table import DDL
from shop.tasks import currency

db.session.execute(db.text(DDL["sqlite"]))
db.session.commit()
lost = currency.using(transaction=db.session).enqueue()
db.session.rollback()
kept = currency.using(transaction=db.session).enqueue()
assert kept.status().state is None
db.session.commit()
print(kept.result(), lost.status().state)
"""


@pytest.fixture
def shop(project):
    shop = project("flask")
    shop.write_examples()
    return shop


@pytest.mark.slow(in_gate=True)
def test_a_browser_polls_a_report_that_is_built_in_the_application_context(shop):
    shop.python("-c", IN_SHELL + shop.typed_lines)
    browser = shop.serve("-m", "flask", "--app", "shop", "run", "--port", "0")
    failing = browser.post("/reports", json=[3]).json()["url"]
    # more than the pool has connections: each task has to return its own
    backlog = [browser.post("/reports", json=[1, 2]).json()["url"] for _ in range(40)]
    assert browser.get(failing).json()["state"] == "pending"
    assert browser.get("/reports/unknown").status_code == 404
    refused = browser.post("/reports", json=["one"])
    assert refused.status_code == 400
    assert "order_ids" in refused.json()["error"]

    shop.daemon.start()
    for url in backlog:
        status = poll(browser, url)
        assert (status["result"], status["progress"]["done"]) == ("20.50 EUR", 2)
    status = poll(browser, failing)
    assert status["state"] == "archived"
    assert "NoResultFound" in status["error"]


def test_an_async_task_follows_the_transaction_of_the_extensions_session(shop):
    shop.append("shop/tasks.py", ASYNC_TASK)
    shop.daemon.start()
    assert shop.python("-c", IN_SHELL + TRANSACTIONS) == "EUR None\n"


def test_its_own_tests_pass(shop):
    assert "2 passed" in shop.python("-m", "pytest", "-q", "test_shop.py")


PUSHING = """
import asyncio, threading
from contextlib import asynccontextmanager
from chronosd import handler
from flask import g
from shop import Order, create_app, db

def push():
    create_app().app_context().push()
    db.create_all()
    g.cents = 7

@asynccontextmanager
async def lifespan():
    with create_app().app_context():
        db.create_all()
        g.cents = 7
        yield

added, committed = threading.Event(), threading.Event()

@handler
def roll_back():
    db.session.add(Order(cents=1))
    added.set()
    assert committed.wait(60)
    db.session.rollback()

@handler(retention="1h")
async def commit():
    assert await asyncio.to_thread(added.wait, 60)
    db.session.add(Order(cents=g.cents))
    db.session.commit()
    committed.set()
    return [order.cents for order in Order.query]
"""


@pytest.mark.parametrize(
    ("last_line", "config"),
    [
        ("push()", {}),
        ("push()", {"preload": True}),
        ("", {"setup": "shop.pushing:push"}),
        ("", {"lifespan": "shop.pushing:lifespan"}),
    ],
    ids=["import", "preload", "setup", "lifespan"],
)
def test_tasks_do_not_share_the_session_of_a_context_that_is_left_pushed(shop, client, last_line, config):
    shop.append("shop/pushing.py", PUSHING + last_line)
    shop.daemon.write_config({"handlers": ["shop.pushing"], **config})
    shop.daemon.start()
    client.enqueue("shop.pushing.roll_back")
    assert client.result(client.enqueue("shop.pushing.commit", retention="1h"), timeout=LONG_S) == [7]
