"""``chronosd task``.

::

    command        the group, with ``ls`` and ``show``
    actions        the commands that change tasks
    ended          the history: ``ls --history`` and ``erase-history``
    errors         ``task errors``
    output         a task's output in ``show``, and ``show --follow``
    signal_value   the value of ``task signal``, from its argument or stdin
"""
