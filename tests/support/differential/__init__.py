"""Differential tests of waits: a handler must do what the same code would do if its waits blocked.

A *program* is the generated source of a handler. A *ledger* here is the file that records a program's
*effects*, which are the calls of its step functions and children. The modules::

    programs    generates the source of a handler from a seed
    world       the functions that a program calls, which record their effects
    blocking    runs a program with a stand-in for ``task`` whose waits block
    jobs        the handlers that run a program in chronosd
    comparison  runs programs both ways, and describes the differences
    output      compares the output of programs that emit, after 429s, kills and cancellations
    scripts     simpler random tasks that fail, expire and are cancelled, for the test clock
    cancelling  cancels programs at random moments, and checks what runs afterwards
    stopping    also stops the daemon and times attempts out, and checks that no work follows a clean-up

The first three do not import chronosd.
"""
