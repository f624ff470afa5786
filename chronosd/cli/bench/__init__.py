"""``chronosd bench``: measures real daemons on a private server, and what that server could do at most.

``rates`` and ``latency`` measure, ``harness`` has the server, the daemons and the numbers of tasks,
``handlers`` the functions that run, and ``report`` prints the results.
"""
