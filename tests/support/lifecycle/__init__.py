"""Compares the lifecycle of a Celery application on ``celery worker`` and on a daemon.

::

    probe     the application, which records every signal, bootstep method and task
    journal   the files in which the probe records them
    producer  the process that sends the probe's tasks
    setups    the ways to start the probe, as commands of Celery
    systems   runs a setup on Celery, or on a daemon with the file that ``init --celery`` writes
    events    leads a system through everything that can happen to its tasks and processes
    cells     reduces the journal to *cells*, facts that do not depend on timing, and compares them
    record    stores a few of Celery's cells, for test runs without Celery's worker
"""
