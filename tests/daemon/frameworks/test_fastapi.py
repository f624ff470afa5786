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
    assert shop.daemon.stop() == 0
