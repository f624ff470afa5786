"""`python -m web_server PRELOAD PROCESSES TASKS` forks as a web server does, and each child sends tasks.

PRELOAD is what the parent loads: `nothing`, the `application`, or also the broker's `client`. With `frozen`,
it then calls gc.freeze(). At SIGUSR1, a child runs a full garbage collection.
"""

import gc
import os
import signal
import sys
from importlib import import_module
from types import ModuleType


def load_application() -> ModuleType:
    shop = import_module("shop")
    if shop.HAS_DJANGO:
        import_module("mysite.wsgi")
        import_module("mysite.urls")
    return shop


def load_client() -> None:
    if load_application().app.conf.broker_transport:
        import_module("redis")
        import_module("chronosd.contrib.celery")
        import_module("chronosd").default_client()
    else:
        import_module("kombu.transport.redis")


def load_and_freeze() -> None:
    """The manual's recipe, or its counterpart for Celery's broker."""
    load_client()
    gc.freeze()


def serve(tasks: int) -> None:
    shop = load_application()
    for number in range(tasks):
        shop.notify.delay(number)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    shop.ledger.write("start", "served")
    signal.sigwait([signal.SIGUSR1])
    gc.collect()
    shop.ledger.write("start", "collected")
    signal.pause()


PRELOADS = {
    "nothing": lambda: None,
    "application": load_application,
    "client": load_client,
    "frozen": load_and_freeze,
}

if __name__ == "__main__":
    preload, processes, tasks = sys.argv[1:]
    PRELOADS[preload]()
    for _ in range(int(processes)):
        if os.fork() == 0:
            serve(int(tasks))
    os.wait()  # a child exits only if it has failed
