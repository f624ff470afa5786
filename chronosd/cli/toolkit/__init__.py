"""The tools for writing a command. None of these modules imports a command.

::

    group                the class of every group of commands
    options, arguments   the options and arguments that several commands share
    output               tables, fields, JSON and progress
    wrap                 breaks sentences into lines, and keeps shell commands whole
    markdown             renders the manual for a terminal
    failure              turns an exception into one line on stderr and an exit code
    foreign_commands     hints for the commands and states of other task queues
    private_daemon       the daemon of ``demo`` and ``bench``
    frameworks           plugs in Django
"""
