"""The command line. It parses arguments and prints results, which other packages compute.

``main`` runs one command, and first catches signals if that command is ``run``. It looks the command up in
``commands``. ``failure`` turns an exception into one line on stderr and an exit code, so commands raise the
library's errors and print only results. They reach Redis through the client and the inspector, and the daemon
through :mod:`chronosd.ipc.control_client`.

Most commands are in a module or package of the same name. The exceptions and supporting modules are::

    control                         the commands that use the daemon's control socket
    task_actions, task_errors       the commands that change tasks, and ``task errors``
    signal_value                    the value of ``task signal``, from its argument or stdin
    drop_index                      ``queue drop-index``
    manual, markdown                ``help``, and its rendering for a terminal
    check_imports, check_meaning    the import check of ``check``, and its explanation of the settings
    autoreload, in_process          ``run --reload``, and ``run --in-process``
    edits                           finds the edited files for ``run --reload``
    private_daemon                  the daemon of ``demo`` and ``bench``
    starter/                        the files that ``init`` copies
    options, arguments              the options and arguments that several commands share
    output                          tables, fields, JSON and progress
    wrap                            breaks the sentences of ``doctor`` into lines
    frameworks                      plugs in Django
    collector                       postpones the first garbage collection, for a faster start
"""
