"""A reload replaces all workers with workers that run the edited chronos.yaml. If it fails, nothing changes.

SIGHUP and ``chronosd reload`` request a reload; start reading with ``reload``. ``preflight`` validates the
new configuration in a child process. ``generation`` starts the new workers, which wait until all of them are
ready. ``reload`` then lets them take over, and each old worker exits after its last task. ``upgrade`` detects
that another version of chronosd was installed.
"""
