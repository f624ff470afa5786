"""The application of the page "fastapi", on PostgreSQL with asyncpg."""

import pytest

from tests.daemon.frameworks.conftest import poll
from tests.support.manual.documents import blocks

pytestmark = [pytest.mark.frameworks, pytest.mark.databases]

OSLO = {"city": "Oslo"}


@pytest.fixture
def sql(postgresql):
    with postgresql.connect() as connection:
        connection.autocommit = True
        yield connection.execute
        connection.execute("DROP TABLE IF EXISTS orders, chronosd_outbox")


@pytest.mark.slow(in_gate=True)
def test_an_order_is_shipped_if_and_only_if_it_is_saved(project, postgresql, sql, proxy):
    url = f"postgresql+asyncpg://shop@/postgres?host={postgresql.folder}"
    shop = project("fastapi", env={"DATABASE_URL": url}, redis_url=proxy.url)
    shop.write_examples()
    sql(*blocks("fastapi", "sql"))
    sql(shop.daemon.run_command("outbox", "ddl", "postgresql").stdout)
    browser = shop.serve("-m", "uvicorn", "shop.main:app", "--port", "0")

    assert browser.post("/orders/unicorn", json=OSLO).status_code == 409
    book = browser.post("/orders/book", json=OSLO).json()["url"]
    assert browser.get(book).json()["state"] == "pending"
    proxy.mode = "refuse"
    lamp = browser.post("/orders/lamp", json=OSLO).json()["url"]
    proxy.mode = "pass"
    assert browser.get(lamp).json()["state"] is None
    assert browser.get("/tasks/nonsense/events").text == 'data: ["unknown", 0, null]\n\n'
    assert sql("UPDATE chronosd_outbox SET created_at = created_at - 60").rowcount == 2  # saves the wait

    shop.daemon.start()
    assert browser.get(f"{book}/events").text.split("data: ")[-1].startswith('["completed"')
    assert [poll(browser, url)["result"] for url in (book, lamp)] == ["book to Oslo", "lamp to Oslo"]
    assert sql("SELECT count(*), count(parcel) FROM orders").fetchone() == (2, 2)
    (order_id,) = sql("SELECT id FROM orders WHERE item = 'book'").fetchone()
    shop.python(
        "-c", f"from shop.tasks import recall; recall.using(retention=60).enqueue({order_id}).result()"
    )
    assert sql("SELECT item FROM orders WHERE parcel IS NULL").fetchall() == [("book",)]
    assert shop.daemon.stop() == 0


SHARED_POOL = """
import asyncio

import pytest
from chronosd.testing import assert_idempotent, shared_loop
from fastapi import HTTPException

from shop.db import Order, Session
from shop.main import place_order
from shop.tasks import Address, ship

OSLO = Address(city="Oslo")

@pytest.fixture
def anyio_backend():
    return "asyncio"

async def new_order():
    async with Session.begin() as session:
        session.add(order := Order(item="lamp"))
    return order.id

@pytest.mark.MARKER
async def test_the_test_and_its_tasks_share_the_pool(chronosd_clock, chronosd_inline):
    async with shared_loop():
        with pytest.raises(HTTPException):
            await place_order("unicorn", OSLO)
        await place_order("book", OSLO)
        assert [task.outcome.result for task in chronosd_inline.enqueued] == [b'"book to Oslo"']
        task = await ship.using(delay="1h").aenqueue(order_id := await new_order(), OSLO)
        await chronosd_clock.aadvance("1h")
        assert await task.aresult() == "lamp to Oslo"
        await asyncio.to_thread(assert_idempotent, ship.bind(order_id, OSLO))

@pytest.mark.MARKER
async def test_a_blocking_call_gets_the_remedy(chronosd_inline):
    asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # the broken connection complains later
    async with shared_loop():
        order_id = await new_order()
        with pytest.raises(Exception) as raised:
            ship.enqueue(order_id, OSLO)
        assert "Use aenqueue" in "".join(raised.value.__notes__)
"""


@pytest.mark.slow(in_gate=True)
def test_views_tests_and_inline_tasks_share_the_pool(project, postgresql, sql):
    url = f"postgresql+asyncpg://shop@/postgres?host={postgresql.folder}"
    shop = project("fastapi", env={"DATABASE_URL": url, "PYTEST_ADDOPTS": None})
    shop.write_examples()
    for plugin in ("asyncio", "anyio"):
        shop.append(f"test_with_{plugin}.py", SHARED_POOL.replace("MARKER", plugin))
    sql(*blocks("fastapi", "sql"))
    sql(shop.daemon.run_command("outbox", "ddl", "postgresql").stdout)
    assert "5 passed" in shop.python("-m", "pytest", "-q", "-p", "no:cacheprovider")
