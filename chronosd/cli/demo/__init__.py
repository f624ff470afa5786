"""``chronosd demo``: a daemon on a private server runs a few hundred tasks, and one of its workers is killed.

Modules::

    command            the command and its options
    run                starts the daemon, kills a worker, and checks the outcomes
    plan               the demo's tasks, and the reader of the file that records their outcomes
    console_workload   the tasks that keep running with ``--console``
    view               prints the progress and the summary
"""
