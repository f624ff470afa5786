"""Autoscaling, which keeps the size of a pool between ``min_workers`` and ``workers``.

::

    demand      the rule for one pool, without I/O: when it grows, and how many workers it needs
    autoscaler  a maintenance loop that measures the pools, and adds and removes their places

The fleet fills a new place as it fills the place of a crashed worker: from the current release, and with a
backoff after a failure. The worker of a removed place drains, so it finishes any task that it has started.

The boards show whether the workers are full, but only Redis knows whether another worker would get a task. A
pool therefore keeps its size while Redis is unreachable. Only a daemon with ``min_workers`` configured
imports this package.
"""
