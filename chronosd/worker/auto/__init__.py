"""``concurrency: auto``: a worker starts as many sync handlers as there is CPU time for.

::

    budget      the rule, without I/O: which tasks may start, and how many are fetched
    sampler     reads from the kernel what threads and child processes do
    proc        its access to /proc
    governor    feeds the samples to the rule while sync handlers run
    overload    with a fixed ``concurrency``, only reports that too many tasks compute

``cycle`` and ``start`` ask the rule, and ``held`` looks after the tasks that it holds back.
"""
