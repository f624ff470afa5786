"""Checks the rule of waits: a handler does what the same code would do if its waits blocked.

``programs``    generates the source of a handler from a seed
``world``       the functions that such a program calls, which record their effects
``blocking``    runs a program with a stand-in for ``task`` whose waits block
``jobs``        the handlers that run a program in chronosd
``comparison``  runs programs both ways, and describes the differences
``cancelling``  cancels programs at random moments, and checks what follows
``stopping``    also stops the daemon and times attempts out, and checks that no work follows its clean-up

The first three do not import chronosd.
"""
