"""Handlers of a shop that uses steps, sleeps, groups and the outbox together.

Each effect returns a *receipt*, which here is a unique id. The ledger records each effect, and each receipt
that a handler gets from a step.
"""

import asyncio
import random
import sqlite3
import time
from pathlib import Path
from uuid import uuid4

from chronosd import Group, Task
from tests.support.apps.ledger import Ledger

KINDS = ("order", "parcel", "invoice")
PARCELS = 3
SLEEP_S = 0.2
PATIENT = {"max_retry": 1000}
HOLD = "hold"
"""The name of a file that blocks all effects while it exists in the daemon's directory."""


def connect():
    return sqlite3.connect("../shop.db")


class Attempt:
    def __init__(self, task):
        self.task = task
        self.id = uuid4().hex
        self.note("begin")

    def note(self, what, step="-", receipt="-"):
        ledger = Ledger.of_environment()
        ledger.write(what, self.task.args, self.task.attempt, f"{self.id} {step} {receipt}")
        ledger.close()

    def effect(self, step, receipt=None):
        receipt = receipt or uuid4().hex
        self.note("effect", step, receipt)
        time.sleep(random.uniform(0, 0.03))
        if Path(HOLD).exists():
            self.note("held", step)
        while Path(HOLD).exists():
            time.sleep(0.01)
        return receipt

    def step(self, name, effect=None):
        self.note("got", name, self.task.step(name, effect or self.effect, name))

    async def step_async(self, name):
        receipt = await self.task.step(name, asyncio.to_thread, self.effect, name)
        self.note("got", name, receipt)
        return receipt


def order(task: Task[str]) -> None:
    def dispatch(step):
        shipment, group = uuid4().hex, Group()
        for n in range(PARCELS):
            group = group.add("parcel", f"{shipment}/{n}", **PATIENT)
        task.client.enqueue_group(group.on_complete("invoice", shipment, **PATIENT))
        return attempt.effect(step, shipment)

    attempt = Attempt(task)
    attempt.step("reserve")
    attempt.step("charge")
    task.sleep("fraud check", SLEEP_S)
    attempt.step("dispatch", dispatch)


async def parcel(task: Task[str]) -> str:
    async def ship():
        await attempt.step_async("pack")
        await task.sleep("courier", SLEEP_S)
        return await attempt.step_async("ship")

    attempt = Attempt(task)
    receipt, _ = await asyncio.gather(ship(), attempt.step_async("label"), return_exceptions=True)
    return str(receipt)


async def invoice(task: Task[str]) -> None:
    attempt = Attempt(task)
    attempt.note("got", "results", ",".join(task.group_results(str)))
    await attempt.step_async("mail")
