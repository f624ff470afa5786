"""This module implements the protocol `chronosd.client.transactions.Transactions`."""

from collections.abc import Callable

from asgiref.sync import SyncToAsync, sync_to_async

from chronosd.contrib.django.connections import is_awaited_in_transaction as is_awaited_in_transaction
from chronosd.contrib.django.connections import release_connections as release_connections
from chronosd.contrib.django.transactions.enqueue_by_alias import (
    enqueue_in_transaction as enqueue_in_transaction,
)
from chronosd.contrib.django.transactions.enqueue_in_atomic import join_many as join_many
from chronosd.contrib.django.transactions.enqueue_in_atomic import join_task as join_task
from chronosd.contrib.django.transactions.enqueue_in_atomic import join_workflow as join_workflow
from chronosd.contrib.django.transactions.enqueue_in_atomic import joins as joins
from chronosd.contrib.django.transactions.task_lookup import may_wait as may_wait
from chronosd.contrib.django.transactions.task_lookup import reach_unsent as reach_unsent
from chronosd.contrib.django.transactions.task_lookup import unsent_status as unsent_status
from chronosd.contrib.django.transactions.uncommitted_tasks import own_task as own_task


async def in_own_thread[T](function: Callable[[], T]) -> T:
    """Calls a function in the thread that has the calling coroutine's database connections."""
    return await sync_to_async(function)()


async def look_up[T](function: Callable[[], T]) -> T:
    """Like `in_own_thread`, but uses another thread if that one is busy running the calling coroutine."""
    is_nested = hasattr(SyncToAsync.threadlocal, "main_event_loop")  # `asyncio.run` in an ASGI sync view
    return await sync_to_async(function, thread_sensitive=not is_nested)()
