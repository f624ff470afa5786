"""`chronosd.Worker`: a supervisor and a worker in the application's own process.

It is the daemon's engine, with threads in place of processes::

    worker      the public class
    settings    turns its keywords into a configuration, and names the keys that only a daemon obeys
    engine      one run, for `Worker` and for ``chronosd run --in-process``

``engine`` joins ``supervisor/in_process`` and ``worker/process/in_process``, as ``cli/run``
joins the daemon's supervisor and worker. The supervisor always has a dedicated thread, so a handler that
blocks the event loop keeps its lease.
"""
