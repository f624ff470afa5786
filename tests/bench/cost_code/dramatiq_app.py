"""dramatiq with its default middleware. It has two threads for each queue."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker

broker = RedisBroker(url=os.environ["PEERS_URL"])
dramatiq.set_broker(broker)
for queue in os.environ.get("PEERS_QUEUES", "").split():
    broker.declare_queue(queue)


@dramatiq.actor
def notify(user: int, address: str, urgent: bool) -> None:
    os.mkdir("ran")


enqueue = notify.send


def command(queues):
    return ["dramatiq", __name__, "--processes", 1]
