"""Enumerates the lifecycle of a Celery application, on ``celery worker`` and on a daemon.

``probe``     the application, which records every signal, bootstep method and task
``journal``   the files in which it does so
``producer``  the process that sends its tasks
``setups``    the ways to start it, as commands of Celery
``systems``   runs a setup on Celery, or on a daemon with the file that ``init --celery`` writes
``events``    leads a system through everything that can happen to its tasks and processes
``cells``     reduces the journal to facts that do not depend on timing, and compares them
``record``    stores a few of Celery's cells, for runs without its worker
"""
