"""huey, as a producer only: a consumer serves one queue."""

import os

from huey import RedisHuey

huey = RedisHuey("bench", url=os.environ["PEERS_URL"], results=False)


@huey.task()
def notify(user: int, address: str, urgent: bool) -> None:
    pass


enqueue = notify
