"""The basic reads and actions for operators, and the data that daemons publish for them.

The supervisor and the clients also use these modules. Searches, bulk actions and diagnostics build on them,
and are in :mod:`chronosd.inspector`::

    inspect           reads queues, pages of tasks and single tasks
    facts             the values that describe a task, even a damaged one
    consumers         the workers of a queue and their active tasks
    adapter_tasks     an adapter's delivered and delayed tasks
    timetable         the last and next occurrences of schedules
    stored_schedules  the schedules that programs store at run time
    stale_schedules   stored schedules that no longer fit the daemons
    partial_reads     reads the remaining data while a cluster node is down
    load_estimates    estimates the load that a read puts on the server
    actions           runs, deletes or cancels tasks by id
    versions          tells whether a task is still as an operator saw it
    overrides         limits and pauses single keys
    orders            quiet and resume for a daemon on any host
    action_log        the log of operators' actions
    daemons           the state of each daemon, for the console
    in_process        distinguishes daemons from in-process workers
    history           counts per minute, for the console's charts
    kinds             the kinds and their options, as workers publish them
    on_dead_letter    publishes that setting for programs without a chronos.yaml
    renamed           publishes the previous kinds of renamed functions for such programs
"""
