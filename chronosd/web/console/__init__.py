"""The console: pages that show queues and tasks, and act on them.

A request passes ``guard``, which requires a login (``login``, ``sessions``, ``forms``). ``app`` has the URLs.
Each page has a module that collects what its template shows: ``overview`` with ``attention`` and
``history``, ``one_queue``, ``one_task``, ``one_workflow``, ``dead``, ``active``, ``waiting``, ``kinds``,
``one_kind``, ``ended`` (the page History), ``schedules``, ``find``, ``log_of_actions``. ``listing`` has what
lists of tasks share, ``sorting`` what other tables share, ``remedies`` the buttons that replace commands, and
``dead_letters`` the grouped dead letters.

The pages read from ``sources``, which calls an `Inspector` in threads and caches values that are slow to read
or shown often. ``render`` turns the data into HTML.

Buttons send forms to ``actions``, which performs each form's ``order`` once (``receipts``), and asks for
confirmation if many tasks would change (``questions``). ``task_actions`` has the actions on chosen tasks, and
long actions run in the background (``jobs``).
``new_task`` has the form that enqueues a task.

The server makes whole pages, and they work without JavaScript. ``static/console.js`` fetches the same page
again every two seconds and changes what has changed.
"""
