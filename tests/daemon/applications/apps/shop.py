"""Sentry, SQLAlchemy, httpx, numpy, subprocess and multiprocessing in one application."""

import asyncio
import multiprocessing
import os
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager

import httpx
import numpy
import sentry_sdk
import sqlalchemy

sys.modules["openai"] = None  # Sentry would import it, which takes seconds
RECEIVER = os.environ["RECEIVER"]
sentry_sdk.init(f"http://key@{RECEIVER}/1", release="1", http_proxy="", shutdown_timeout=60)
sentry_sdk.set_tag("service", "shop")
engine = sqlalchemy.create_engine("sqlite:///shop.db", connect_args={"timeout": 60})
POOL = ProcessPoolExecutor(1, multiprocessing.get_context("fork"))


@asynccontextmanager
async def lifespan():
    POOL.submit(int).result()
    async with httpx.AsyncClient(base_url=f"http://{RECEIVER}", trust_env=False, timeout=60) as http:
        yield http


def _identify(task):
    sentry_sdk.set_user({"id": task.id})
    sentry_sdk.set_tag(f"order{task.args}", "yes")


def store(task):
    _identify(task)
    total = POOL.submit(numpy.sum, numpy.arange(task.args + 1)).result()
    text = subprocess.check_output(["echo", str(total)], text=True)
    with engine.begin() as connection:
        connection.exec_driver_sql("INSERT INTO totals VALUES (?, ?)", (task.args, int(text)))
    if task.args % 10 == 0:
        raise LookupError(task.id)


async def fetch(task):
    _identify(task)
    while task.args == 30 and not os.path.exists("reloaded"):  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.01)
    assert (await task.state.get(f"/{task.id}")).text == f"/{task.id}"
    if task.args % 10 == 0:
        raise LookupError(task.id)
