"""The shared memory, sockets and metric names through which the processes of one daemon communicate.

::

    board              a file per worker that lists its tasks; the supervisor reads it even after a crash
    tally              the counters and histograms of a worker, on its board
    loads              how many tasks each worker of a pool has, so that they share a burst
    costs              the CPU time and the memory that each kind needs, for ``concurrency: auto``
    reservations       the memory that each worker has set aside for its tasks
    shortage           whether a worker has long held tasks back for memory
    last_attempt_lock  which worker of a pool may run a last attempt after timeouts
    row_locks          the file locks behind that lock, and behind the rows of loads and reservations
    link               the connection between the supervisor and a worker
    messages           the orders and reports that the link carries
    companion          the child's end of the link in a process that runs no tasks
    main_thread        how the supervisor signals a worker whose sync handlers have the main thread
    shared_status      the state of the daemon: the supervisor writes it, the web process serves it
    login_link         the console's one-time login links, which the supervisor signs
    alerts             the input and the report of a pass of ``alerts``
    metrics            names, types and labels of all metrics
    control_client     how commands talk to a running daemon

A worker records each task that it fetches in a row of its board, records there how the task ended, and frees
the row when Redis has acknowledged the task. If the worker dies, the board tells the supervisor which tasks
to charge, which to requeue and which to acknowledge. Nothing here uses Redis.
"""
