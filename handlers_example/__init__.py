"""Example handlers, used by ``chronosd demo`` and by the files in ``config/``.

Begin with ``accounts.py``: ordinary functions with ``@handler``, typed results and a schedule. In
``videos.py`` such a function waits for subtasks and an approval, and ``invoices.py`` has progress reports and
a task with a bug. ``batches.py`` stores the rows of many tasks with one insert, and ``builds.py`` streams its
log. ``answers.py`` is a multi-tenant agent with a limit in tokens, and needs ``openai``. The other handlers
take one `Task`, the form for producers that enqueue by kind and cannot import the handler::

    email.py      async: waits for a mail server, and rejects invalid addresses at once
    images.py     sync and CPU-bound, with typed arguments; runs in a thread of the worker
    reports.py    returns a result, which is kept for the retention of the task
    flaky.py      fails and is retried, or chooses itself when to run again
    wrong.py      fails for good with SkipRetry
    payments.py   charges a card exactly once, by storing task.id with the charge
    orders.py     charges, ships and mails in steps: what is done is not done again
    rows.py       imports a million rows with a cursor, and goes on where it was interrupted
    ledger.py     middleware that records the start and the end of every handler

If a handler returns, the task has succeeded; if it raises an exception, the task is
retried with backoff; if it raises `SkipRetry`, the task is archived. If a worker is killed before it has
stored the success, the handler runs again for the same task. Each module says how it copes with that.
"""
