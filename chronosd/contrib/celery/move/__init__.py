"""``chronosd init --celery``: makes chronos.yaml from Celery's start commands and the application's settings.

The commands are only parsed, but the application is imported into this process. A *stage* is one deployment
of the application, such as staging or production. The entry point is `plan.plan`. The modules::

    forms         turns a command from a Procfile, a unit, a YAML file or the like into a script
    shell         splits a script into words, and expands its variables
    commands      finds Celery's commands in those words, and reads their flags with Celery's parser
    application   imports the application as the command would
    document      holds the new file's keys and the notes for the user, and writes the YAML
    address       chooses the keys ``redis`` and ``namespace``
    workers       chooses the queues and pools
    required      refuses the flags that change what runs, until the application has their settings
    advice        says what to do about the other flags that no key replaces
    plan          puts the file together, and validates it
"""
