"""The lifecycle of a task in Redis, with one module for each stage or feature.

From enqueueing to the end of an attempt::

    options            the options of an enqueue call
    enqueue            stores new tasks and groups
    outbox             stores tasks that come from an outbox table
    schedule           the leases and last occurrences of schedules
    beat               the lease of an adapter's scheduler
    maintenance        forwards due tasks to the stream, renews leases and deletes old tasks
    next_work          tells when a queue next has work, so that it can sleep until then
    polling            the lease of the daemon that polls for others
    consume            fetches tasks for a worker
    steps              the step results, cursor and progress that a running handler stores
    signal_fields      the hash fields that store the values of a task's signals
    cancel             marks an active task as cancelled
    finish             one command for each way in which an attempt can end
    completions        collects finished attempts into batches of those commands
    attempts           the history of a task's unsuccessful attempts
    task_log           the last log lines of an unsuccessful attempt

After a task has ended::

    workflow           the successors of a task in a chain or group
    plan               the keys, priorities and expiries of those successors
    dead_letter        the task that ``on_dead_letter`` enqueues for an archived task
    ended              the records of ended tasks, which the setting ``history`` enables
    follow_ups         delivers the successors of tasks to other cluster nodes
    waiting_members    keeps a group from expiring while its members wait

After a worker has died::

    recover            takes over the tasks of a worker on another host whose leases have expired
    decide             decides whether each task runs again, is archived or has finished
    settle             applies these decisions

``limits`` has the concurrency and rate limits of queues, and their pauses. ``index`` maintains the index of a
queue with keys or priorities. ``once`` makes a resent call idempotent, and ``read`` reads long messages one
at a time. For Celery's tasks, ``adapted`` has the start marks and revocations, and ``notices`` reports
cancellations to the adapter.

Reads and actions for operators are in :mod:`chronosd.broker.admin`.
"""
