"""An application that configures logging, and whose tasks fail."""

import asyncio
import logging
import logging.config
import time

from chronosd import RetryIn, SkipRetry, Task
from tests.support.apps.ledger import Ledger

ledger = Ledger.of_environment()


class Collector(logging.Handler):
    def emit(self, record):
        error = record.exc_info[0].__name__ if record.exc_info else "-"
        ledger.write("record", getattr(record, "task_id", "-"), note=f"{record.levelname} {error}")
        raise OSError("the log server is down")


logging.config.dictConfig({"version": 1})  # disables the loggers that exist
logging.basicConfig(handlers=[logging.FileHandler("app.log"), Collector(logging.ERROR)])
logging.getLogger("library").addHandler(logging.StreamHandler())


def fail(task):
    raise KeyError("sync")


async def fail_async(task):
    raise ValueError("async")


def skip(task):
    raise SkipRetry("no")


def postpone(task):
    raise RetryIn(0)


def typed(task: Task[int]):
    pass


def no_json(task):
    return object()


async def fail_in_callback(task):
    asyncio.get_running_loop().call_soon(lambda: 1 / 0)


def stuck(task):
    time.sleep(600)


def talk(task):
    logging.getLogger("library").warning("from the library")
    logging.getLogger("shop").info("from the shop")
