"""``chronosd bench``: measures real daemons, and the maximum throughput of their private Redis.

Modules::

    command     the command and its options
    run         runs the selected groups of measurements
    rates       measures tasks per second, and the *ceiling*, which is the server's maximum throughput
    latency     measures waiting times, workflows and an idle daemon
    harness     the private server, the daemons, and the number of tasks for each measurement
    handlers    the handlers that the daemons run
    report      collects and prints the results
"""
