"""``chronosd run``.

::

    command      the command
    autoreload   ``--reload``; ``edits`` finds the edited files
    in_process   ``--in-process``
"""
