"""The life of a worker around its loop: start, orders, background jobs and exit.

::

    main          the process, from the fork to the exit
    in_process    a worker in the application's process, in place of ``main``
    companion     a process that runs an adapter's code, and no tasks
    adapted       guards a pool of native handlers against an adapter's tasks
    preload       prepares a template process, and resets the workers that it forks
    lifecycle     the lifespan, the wait for the order ``go``, and the drain
    orders        the supervisor's orders to a worker
    shared_state  warns if a task changes the working directory
    utilization   measures how busy the worker is, for ``min_workers``
    lateness      notices an event loop that is often late
    relay         enqueues the tasks in the application's outbox
    publication   publishes the worker's kinds for producers
    exit_hooks    ends the process as the interpreter would
"""
