"""Builds a project in stages, and streams its log to any number of readers.

Add ``handlers_example.builds`` to ``handlers`` in a project of ``chronosd init``, start the daemon, and::

    >>> for line in build.enqueue("shop").stream(on_restart=lambda: print("-- the log starts again")):
    ...     print(line)
    building shop
    fetch: started
    ...

Each stage is a step. If the worker is killed, the finished stages keep their lines, and the interrupted stage
replaces its lines. See ``chronosd help streaming``.
"""

import time
from collections.abc import Generator

from chronosd import current_task, handler

STAGES = ("fetch", "compile", "package")


@handler("project:build", retention="1h")
def build(project: str, stage_s: float = 1.0) -> Generator[str, None, str]:
    """Yields the lines of the log, and returns the name of the archive."""
    yield f"building {project}"
    for stage in STAGES:
        current_task().step(stage, run_stage, stage, stage_s)
    yield f"built {project}"
    return f"{project}.tar.gz"


def run_stage(stage: str, duration_s: float) -> None:
    """Would run a command, and emit each line that it prints."""
    task = current_task()
    task.emit(f"{stage}: started")
    time.sleep(duration_s)
    task.emit(f"{stage}: done")
