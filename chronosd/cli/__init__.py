"""The command line. It parses arguments and prints results, which other packages compute.

``main`` runs one command, and first catches signals if that command is ``run``. It looks the command up in
``commands``. Commands raise the library's errors and print only results. They reach Redis through the client
and the inspector, and the daemon through :mod:`chronosd.ipc.control_client`.

These modules and packages each implement the command of their name::

    actions  bench/  check  completion  console  daemons  demo/  doctor  enqueue
    files  init  outbox  queue  run/  schedule  task/  top/  workflow

The others are::

    toolkit/                       the tools for writing a command
    browser                        opens the link of ``console``
    control                        the commands that use the daemon's control socket
    drafting                       how ``enqueue`` turns arguments into tasks
    drop_index                     ``queue drop-index``
    manual                         ``help``
    manual_search                  ranks the manual's sections for ``help``
    check_imports                  the import check of ``check``
    check_explanation              how ``check`` explains valid settings
    starter/                       the files that ``init`` copies
    collector                      postpones the first garbage collection, for a faster start

``check_imports`` and ``collector`` must keep their paths: a ``run --reload`` that was started before an
upgrade imports them from the new files.
"""
