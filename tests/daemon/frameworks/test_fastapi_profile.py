"""``chronosd profile`` names six planted problems in the application of the page "fastapi"."""

import json
import re
from itertools import count

import pytest

from tests.support.waiting import wait_until

pytestmark = [pytest.mark.frameworks, pytest.mark.databases]

PLANTED = """
import asyncio, time
from sqlalchemy import select, text

BLOCKED = [f"10.0.{number}" for number in range(300_000)]
KEPT = []
MANY = text("SELECT n AS id, 'book' AS item, NULL AS parcel FROM generate_series(1, 20000) AS n")

def audit():
    pass

async def screen(address="10.1"):
    is_blocked = address in BLOCKED  # screen
    audit()

async def report():
    async with Session() as session:
        await session.execute(text("SELECT pg_sleep(0.2)"))  # report

async def export():
    async with Session() as session:
        (await session.scalars(select(Order).from_statement(MANY))).all()  # export

async def notify():
    time.sleep(0.2)  # notify

def remember():
    KEPT.append(bytes(50_000))  # thumbnail

async def thumbnail():
    await asyncio.to_thread(remember)

async def fetch():
    KEPT.append(bytes(50_000))  # track

async def track():
    await asyncio.gather(fetch(), asyncio.sleep(0.02))

@handler("repeat")
async def repeat(name: str):
    while open("problem").read() == name:
        await globals()[name]()
        await asyncio.sleep(0.01)
"""
PROBLEMS = {
    "screen": ("computing", "blocking"),
    "report": ("waiting",),
    "export": ("computing", "blocking"),
    "notify": ("blocking",),
    "thumbnail": ("growing",),
    "track": ("growing",),
}
"""The states in which each problem's line may be seen. A long computation also blocks the loop."""


@pytest.mark.slow(in_gate=True)
def test_the_line_of_each_planted_problem_is_named(project, postgresql, client):
    url = f"postgresql+asyncpg://shop@/postgres?host={postgresql.folder}"
    shop = project("fastapi", env={"DATABASE_URL": url})
    shop.write_examples()
    shop.append("shop/tasks.py", PLANTED)
    with postgresql.connect() as connection:
        connection.execute(shop.daemon.run_command("outbox", "ddl", "postgresql").stdout)
    shop.daemon.start()

    def find(name, states):
        (shop.daemon.directory / "problem").write_text(name)
        client.enqueue("repeat", {"name": name})
        lengths = count(1)  # on a crowded host, a short profile has too few samples

        def is_named():
            memory = ["--memory"] * ("growing" in states)
            done = shop.daemon.run_command(
                "profile", "repeat", "--json", f"--seconds={next(lengths)}", *memory
            )
            lines = json.loads(done.stdout or "{}").get("lines", ())
            if any(re.search("sqlalchemy/|asyncpg/", line["line"]) for line in lines):
                return False
            own = [line for line in lines if not line["states"].keys().isdisjoint(states)]
            return own and own[0]["source"].endswith(f"# {name}")

        wait_until(is_named)

    for name, states in PROBLEMS.items():
        find(name, states)
