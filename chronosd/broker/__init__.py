"""All Redis access of the engine and the clients. No other package imports redis-py.

Operations perform no I/O. Each returns a :class:`~chronosd.broker.commands.Command`, or a generator of
commands if it needs several round trips. A runner sends them, synchronously or asynchronously, to one server
or a cluster. Each operation is therefore written once::

    commands       commands, operations of several round trips, and write confirmation
    shared_reads   advances many reading operations in shared, bounded round trips
    keys           every Redis key
    message        the JSON message in a task's hash
    follow         the tasks that a script enqueues when a task ends
    key_limits     the stored limits per key or kind
    server         the server's version, memory and clock, and the daemons that use it
    tasks/         the lifecycle of a task
    admin/         reads and actions for operators, on which :mod:`chronosd.inspector` builds
    workflows/     the record and state of a whole workflow, and tasks that wait for a child or signal
    connection/    the runners and their connections
    embedded/      a private server

The scripts in ``lua/`` maintain the invariants, and most are named after the function that calls them. Every
transition out of the active state begins with XACK, and continues only if that returns 1; otherwise the entry
has already been moved. Recovery gives a task a new entry, so the holder of the old entry cannot finish the
new attempt. No script parses a message; scripts only search its text for single fields, such as the kind.
"""

import contextlib

# redis-py, which is imported later, needs this module, which cannot be imported once the main thread has
# ended. Without this import, a first call from another thread or from an atexit hook would then fail.
with contextlib.suppress(RuntimeError):
    import concurrent.futures.thread  # noqa: F401
