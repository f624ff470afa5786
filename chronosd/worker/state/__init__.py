"""The state of one worker. `WorkerState` holds the parts below, and answers questions that concern several.

Each part owns its attributes: other modules read them, and change them only through the part's methods. The
one exception is ``buffer.is_starting``, for speed. No part does I/O, and all run on the event loop's thread.
A task passes through the first five in this order::

    inbox       delivered by Redis, and not yet decoded
    entries     has a row on the board, from here until Redis has acknowledged it
    buffer      waits to be started
    capacity    counts as running
    writes      has ended, and its transition waits for the next cycle

    ended       the records for the history, until the next cycle
    isolation   the run that must run alone, because its task has crashed workers
    marks       which runs Redis has yet to mark as running
    controls    the limits and indexes of the queues
    mode        the supervisor's orders: quiet, drain and paused queues
    recovery    consumer groups and replies that were lost
    connections the connections to Redis, and the blocking reads on them
"""
