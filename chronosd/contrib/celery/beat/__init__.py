"""Stands in for ``celery beat``: Celery's scheduler decides what is due, and one daemon sends it.

Each daemon has a beat process. The process that holds the lease is the *leader*, and only the leader builds
the scheduler. It stores an occurrence, confirms its lease, and only then sends the task. A later leader reads
the stored times after it has taken the lease, so it never finds that occurrence due again. A process that
loses the lease exits. The modules::

    process     waits for the lease, and runs the scheduler
    lease       renews the lease, and ends a process that has lost it
    schedulers  makes the application's scheduler store each occurrence before it sends the task
    listing     publishes the leader's entries for ``schedule ls`` and the console
    stages      detects that the leader belongs to another application or stage
    separate    in a separate ``celery beat``: makes the daemons wait, and waits for Redis
    findings    checks the scheduler for ``chronosd check``
"""
