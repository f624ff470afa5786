"""Steps and waits, which let a handler continue where its previous attempt ended.

Python cannot store a running function, so every attempt calls the handler from its first line. A *step* has a
name, and its result is stored in the task's hash. A later attempt *replays* the step: it returns the stored
result, or raises the stored error, and does not call the step's function. A *wait* is a step that can take
several attempts::

                                    attempt 1                   attempt 2, after the signal
    task.step("reserve", reserve)   calls reserve, stores 17    replays 17
    task.wait_for("ok", ...)        stores the open wait, and   stores and returns the signal's value
                                    ends the attempt
    task.step("ship", ship)                                     calls ship, stores its result

A wait ends its attempt with an exception, and the task sleeps in the set ``retry`` without a worker. From
that exception on, the attempt is *frozen*: the handler's ``finally`` blocks run, but their steps are
*refused*, that is, they raise the exception again. The asyncio tasks of an async handler are its *branches*.
A wait only *parks* its branch, and the attempt ends when no branch can continue. The outcomes of concurrent
steps and waits get numbers, their *turns*, so that each attempt receives them in the same order.

In this package, a *call* is one call of a step or wait, and *plain code* is the handler's code outside its
steps. The worker *stops* an attempt when it interrupts the handler because of a timeout, a drain, a lost
lease or the task's cancellation.

::

    steps               `Task.step`, the cursor and progress: the entry point
    cursor, progress    encode a cursor and a progress report
    kept_types          keeps types such as Decimal in a cursor, and in a step's result of an open type
    waits               `Task.sleep`, and the common part of the waits in :mod:`chronosd.client.waits`
    ledger              what earlier attempts have stored, and the rules that steps and waits share
    calls               drives I/O that is written once for sync and async handlers

    replay_order        delivers concurrent outcomes in the order of their turns
    step_errors         replays errors, and forgets them for a retry
    caught_errors       finds the exceptions whose ``except`` or ``finally`` block begins a step
    reactions           finds the later steps that may undo the work of a failed step
    error_codec         converts an error to JSON and back, with ``stored_stack``, ``stored_http`` and
                        ``placeholders``
    taken_signals       gives each value of a signal to one step

    suspension          ends an attempt at a wait, and freezes it
    parking             parks waits until all ``branches`` are idle
    early_wakes         ends a sleep early if another branch may have had more to do
    endings             decides the outcome of an attempt that has raised, or was stopped
    clean_up            lets a cancelled task run the steps of its ``finally`` blocks
    abandoned_children  stops the children of cancelled waits before the handler continues

    step_types          reports a name that was stored by another type of step
    step_calls          finds the calls of steps in a handler's source, for ``check --stored``
    unawaited           reports a missing ``await``
"""
