"""``chronosd top``: a live view of queues, workers, running tasks and schedules.

Modules::

    command    the command, and its loop of sampling and drawing
    data       takes samples, and computes rates
    view       turns a sample into a frame with a summary and tables
    layout     fits the tables on the screen
    keyboard   reads key presses
"""
