"""Stands in for ``celery beat``: Celery's scheduler decides what is due, and chronosd only who sends it.

Each daemon has a process, and the one with the lease builds the scheduler. It stores an occurrence, confirms
its lease, and only then sends the task. A later leader reads the store after it has taken the lease, so it
never finds that occurrence due again. A process leads only once::

    process     waits for the lease, and runs the scheduler
    lease       keeps the lease, and ends a process that has lost it
    schedulers  makes the application's scheduler store each occurrence first
    stages      notices that the leader belongs to another stage of the application
    separate    in a separate ``celery beat``: makes the daemons wait, and waits for Redis
    findings    what ``chronosd check`` says of the scheduler
"""
