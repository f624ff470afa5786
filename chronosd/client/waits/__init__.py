"""The waits of a task that need Redis: `Task.run`, `Task.wait_for` and `Task.first`.

:mod:`chronosd.handlers.durable` stores a wait and ends the attempt. This package finds out whether the wait
is over, through the task's client::

    waiter       the three methods
    children     enqueues the children of a task, and reads how they have ended
    inheritance  gives the children their parent's key and priority
    signals      reads the values of signals
    races        waits for the first of several children and signals
    requests     lets these modules make requests from sync and async handlers alike
    operations   the requests themselves, and `Client.signal`; a recording client has its own
"""
