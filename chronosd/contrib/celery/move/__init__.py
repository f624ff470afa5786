"""``chronosd init --celery``: makes chronos.yaml from Celery's start commands and the application's settings.

The commands are only read, but the application is imported into this process. Start with `plan.plan`::

    forms         turns a command from a Procfile, a unit, a YAML file or the like into a script
    shell         splits a script into words, and expands its variables
    commands      finds Celery's commands in those words, and reads their flags with Celery's parser
    application   imports the application as the command would
    document      the keys, their YAML, and the notes for the user
    address       the keys ``redis`` and ``namespace``
    workers       the queues and pools
    advice        what to do about the flags that no key replaces
    plan          puts the file together, and validates it
"""
