"""The command line. It parses arguments and prints results, which other packages compute.

``main`` runs one command, and first catches signals if that command is ``run``. It looks the command up in
``commands``. Commands raise the library's errors and print only results. They reach Redis through the client
and the inspector, and the daemon through :mod:`chronosd.ipc.control_client`.

``toolkit/`` has the tools for writing a command. Everything else is a command, in a module or package of its
name, except::

    control                        the commands that use the daemon's control socket
    drop_index                     ``queue drop-index``
    manual                         ``help``
    check_imports                  the import check of ``check``
    check_explanation              what ``check`` says about valid settings
    starter/                       the files that ``init`` copies
    collector                      postpones the first garbage collection, for a faster start

``check_imports`` and ``collector`` must keep their paths: a ``run --reload`` that was started before an
upgrade imports them from the new files.
"""
