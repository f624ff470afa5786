"""Ordinary functions as tasks.

``decorator`` defines ``@handler``, which declares a function for workers and returns the `Function` of
``function``. A `Function` enqueues through the process's ``default_client``. ``context`` gives a running
function its task. ``patches`` applies a test's mock of ``enqueue`` to the copies that ``using`` makes.
``script_name`` finds the module name for the kinds of a script.

The parts that workers need are a layer below, in :mod:`chronosd.handlers`: ``parameters``, ``arguments``,
``policy`` and ``schedules``.
"""
