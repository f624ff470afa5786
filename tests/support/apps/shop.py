"""A stress test of the outbox: a shop whose processes are killed at random.

    python -m tests.support.apps.shop KIND FOLDER REDIS_URL NAMESPACE SECONDS

Writers save orders, each with its task in the outbox, and roll one in ten back. Relays send what the writers
did not. Up to four times a second, one of these processes is killed and replaced. Once SECONDS have passed
and stdin is closed, a last relay empties the outbox. The program prints how many processes were killed.

The processes are forked from one that has imported everything, or they would be killed during their imports.
"""

import os
import random
import signal
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from multiprocessing.sharedctypes import RawValue

from chronosd.client.client import Client
from chronosd.client.outbox.relay import Relay
from chronosd.contrib.outbox import Outbox
from chronosd.errors import BrokerUnavailable
from tests.support.servers.databases import connect
from tests.support.waiting import LONG_S, wait_until

KILL_EVERY_S = 0.25
AFTER_S = 0.3
"""The age at which a relay takes a row. It is short, so that the relays race with the writers."""
has_committed = RawValue("b")


def write(kind: str, folder: str, url: str, namespace: str) -> None:
    """Saves orders until it is killed."""
    outbox = Outbox(Client(url, namespace=namespace, timeout=0.5))
    connection = connect(kind, folder)
    while True:
        cursor = connection.cursor()
        task = outbox.add(cursor, "order:ship", {"customer": "ada"}, queue="orders")
        cursor.execute(f"INSERT INTO orders (task_id) VALUES ('{task.id}')")
        if random.random() < 0.1:
            connection.rollback()
            continue
        connection.commit()
        has_committed.value = True
        outbox.send([task])


def relay(kind: str, folder: str, url: str, namespace: str) -> None:
    """Relays until it is killed."""
    relay = Relay(
        Client(url, namespace=namespace, timeout=0.5), partial(connect, kind, folder), after_s=AFTER_S
    )
    while True:
        try:
            relay.run_once()
        except BrokerUnavailable:
            pass  # Redis was killed
        time.sleep(0.02)


def fork(role: Callable[[], None]) -> int:
    """Runs a role in a process of its own."""
    pid = os.fork()
    if pid == 0:
        random.seed()
        try:
            role()
        finally:
            os._exit(1)
    return pid


def main(kind: str, folder: str, url: str, namespace: str, seconds: str) -> None:
    """Runs the writers and relays, kills them at random, and finally empties the outbox."""
    connection = connect(kind, folder)
    connection.cursor().execute("CREATE TABLE orders (task_id varchar(36) PRIMARY KEY)")
    connection.commit()
    connection.close()
    roles = [partial(role, kind, folder, url, namespace) for role in (write, write, relay, relay)]
    pids = [fork(role) for role in roles]
    until, kills = time.monotonic() + float(seconds), 0
    while time.monotonic() < until:
        has_committed.value = False
        time.sleep(KILL_EVERY_S)
        # on a busy machine no writer would live until its first commit
        wait_until(lambda: has_committed.value, what="an order")
        index = random.randrange(len(pids))
        end(pids[index])
        pids[index] = fork(roles[index])
        kills += 1
    for pid in pids:
        end(pid)
    sys.stdin.read()  # Redis stays up from now on
    last = Relay(Client(url, namespace=namespace, timeout=LONG_S), partial(connect, kind, folder), after_s=-1)

    def is_emptied() -> bool:
        last.run_once()
        with closing(connect(kind, folder)) as connection:
            cursor = connection.cursor()
            cursor.execute("SELECT 1 FROM chronosd_outbox")
            return not cursor.fetchall()

    # rows stay locked until the database has noticed the death of their relay
    wait_until(is_emptied, what="an empty outbox")
    last.close()
    print(kills)


def end(pid: int) -> None:
    """Kills a process, and fails if it had already ended, which means that it has raised an exception."""
    assert os.waitpid(pid, os.WNOHANG) == (0, 0), "a process has ended by itself"
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)


if __name__ == "__main__":
    main(*sys.argv[1:])
