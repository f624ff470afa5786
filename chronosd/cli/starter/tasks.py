"""The tasks of this project: ordinary functions, sync or async, with ``@handler``."""

import logging

from chronosd import handler

log = logging.getLogger(__name__)


@handler("greet", retention="1h")
def greet(name: str) -> str:
    """Greets a person by name.

    The task succeeds if the handler returns. It is retried later if the handler raises any exception except
    ``chronosd.SkipRetry``. Delivery is at least once: after a crash, a task may run again. Make handlers
    idempotent, for example by storing ``chronosd.current_task().id`` together with their effects.
    """
    log.info("hello, %s", name)
    return f"hello, {name}"
