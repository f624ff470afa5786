"""The control socket, through which `chronosd status`, `reload`, `scale` and other commands reach the daemon.

``socket`` reads requests and writes replies, ``commands`` executes the requests, and ``status`` describes the
daemon. ``profiles`` collects the workers' profiles. ``publisher`` copies the status and the metrics to the
web process. Signals are handled in ``supervisor/loop``.
"""
