"""Enqueues tasks with Django's transactions. ``hooks`` implements the clients' `Transactions` protocol.

The life of ``ship.enqueue(1)`` inside ``atomic``:

1. ``enqueue_in_atomic`` drafts the task, and raises the errors that the call would raise outside a
   transaction. A call with ``transaction="alias"``, or of `enqueue_on_commit`, begins in ``enqueue_by_alias``
   instead, and always gets an outbox row.
2. If only ``default`` is in a transaction, and ``outbox_databases`` finds its table, ``send_with_outbox``
   writes a row with the SQL of ``outbox_rows``. Otherwise ``send_without_outbox`` keeps the task in memory.
3. Either of them creates an entry of ``uncommitted_tasks``, which only its ``commit_callbacks`` keep alive.
   A rollback drops those callbacks, and with them the task.
4. After the last commit, the module of step 2 sends the task, and deletes its row. If the process dies first,
   or Redis is unavailable, a daemon's relay sends the row: see `chronosd.client.outbox`.

Until the task is in Redis, ``task_lookup`` finds it for calls such as ``status`` and ``cancel``.
"""
