"""dramatiq with only a broker and a time limit."""

import dramatiq
import work
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(url=work.URL))
computing = dramatiq.actor(work.computing, time_limit=work.LOAD.timeout_s * 1000)
waiting = dramatiq.actor(work.waiting, time_limit=work.LOAD.timeout_s * 1000)


def enqueue(tasks):
    for function, i in tasks:
        function.send(i)


def command():
    return ["dramatiq", __name__]
