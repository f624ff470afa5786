"""``chronosd demo``: a daemon on a private server runs a few hundred tasks, and one of its workers is killed.

``plan`` has the tasks and reads how they ended, ``console_workload`` has the work that continues under
``--console``, ``run`` does the rest, ``view`` prints.
"""
