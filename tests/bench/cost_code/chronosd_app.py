"""chronosd with its default client, which reads $CHRONOSD_REDIS_URL."""

import os

from chronosd import handler


@handler
def notify(user: int, address: str, urgent: bool) -> None:
    os.mkdir("ran")


enqueue = notify.enqueue


def command(queues):
    import json

    config = {"handlers": [__name__], "queues": dict.fromkeys(queues, 1), "workers": 1}
    with open("daemon.yaml", "w") as file:
        json.dump(config | {"redis": os.environ["PEERS_URL"]}, file)
    return ["chronosd", "run", "-c", "daemon.yaml"]
