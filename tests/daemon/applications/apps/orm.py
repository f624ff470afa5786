"""Django's ORM on PostgreSQL."""

import asyncio
import os
import time

from asgiref.sync import sync_to_async
from django.contrib.auth.models import Permission, User
from django.db import connection

from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()


def _query(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def _until_released(task):
    ledger.write("start", task.id)
    while not os.path.exists("released"):
        time.sleep(0.02)


def hold(task):
    count = User.objects.count()
    _until_released(task)
    return count


async def iterate(task):
    count = 0
    async for _ in Permission.objects.aiterator(chunk_size=1):
        await asyncio.to_thread(_until_released, task)
        count += 1
    return count == await Permission.objects.acount()


async def wait_for_lock(task):
    await sync_to_async(_query)("SELECT pg_advisory_xact_lock(1)")


def wait_for_lock_sync(task):
    _query("SELECT pg_advisory_xact_lock(1)")


async def leave_a_query(task):
    async def later():
        await asyncio.to_thread(_until_released, task)
        await wait_for_lock(task)

    leave_a_query.kept = asyncio.create_task(later())


def backend(task):
    return [_query("SELECT pg_backend_pid()"), len(connection.queries)]


async def backend_async(task):
    return await sync_to_async(backend)(task)
