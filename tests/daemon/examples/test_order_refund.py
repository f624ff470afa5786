"""The order in workflows.md is refunded wherever its cancellation arrives, and not otherwise."""

from __future__ import annotations

import re

import pytest

from chronosd import State
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S, wait_until

SHOP = """
import os, time
from pathlib import Path
from chronosd import Interrupted, current_task, handler

async def effect(name):
    "Records the effect. A file named after the step then makes it hang, fail or kill its worker, once."
    with open("effects", "a") as file:
        print(name, file=file)
    path = Path(name)
    if not path.exists():
        return
    fault = path.read_text()
    path.unlink()
    if fault == "kill":
        os.kill(os.getpid(), 9)
    if fault == "fail":
        raise OSError("the service is down")
    while not current_task().stored.ledger.stopped_by:  # a thread's step ends after the cancellation
        await asyncio.sleep(0.01)

async def reserve(order): await effect("reserve")
async def charge_card(order, key): await effect("charge")
async def refund_if_charged(key): await effect("refund")
async def release_if_reserved(order): await effect("release")
"""


class Order:
    """A daemon with the handler of the manual, and one task of it."""

    def __init__(self, daemon, client, inspector, *, is_sync):
        (example,) = blocks("workflows", "python", "Clean up after a cancellation")
        source = SHOP + example
        if is_sync:
            source = re.sub(r"\b(async|await) ", "", source).replace("asyncio.sleep", "time.sleep")
            source = source.replace("asyncio.CancelledError", "Interrupted")
        config = {"handlers": ["handlers"], "retry": {"base": "10ms"}, "forward_interval": "20ms"}
        self.daemon = daemon(handlers=source, config=config).start()
        self._client, self._inspector = client, inspector

    def place(self, options=None, **faults):
        for name, fault in {"effects": "", **faults}.items():
            (self.daemon.directory / name).write_text(fault)
        self.task = self._client.enqueue("order:place", {"order": 7}, retention="1h", **options or {})

    def effects(self):
        return (self.daemon.directory / "effects").read_text().split()

    def wait_for_shipment(self):
        wait_until(lambda: self._inspector.find_task(self.task.id).is_sleeping)

    def cancel(self):
        """Returns the effects once the task has ended as cancelled."""
        self._client.cancel(self.task.id)
        wait_until(lambda: self._client.status(self.task).done)
        status = self._client.status(self.task)
        assert (status.state, status.error) == (State.ARCHIVED, "cancelled")
        return self.effects()


@pytest.fixture(params=["async", "sync"])
def order(request, daemon, client, inspector):
    return Order(daemon, client, inspector, is_sync=request.param == "sync")


def test_an_order_that_is_cancelled_in_its_wait_is_refunded_despite_a_kill(order):
    order.place(refund="kill", release="fail")
    order.wait_for_shipment()
    assert order.cancel() == ["reserve", "charge", "refund", "refund", "release", "release"]


def test_an_order_that_is_cancelled_in_a_step_is_refunded_despite_a_kill(order):
    for done in (["reserve"], ["reserve", "charge"]):
        order.place(**{done[-1]: "hang"}, refund="kill")
        wait_until(lambda done=done: order.effects() == done)
        assert order.cancel() == [*done, "refund", "refund", "release"]


@pytest.mark.slow
def test_an_order_that_is_cancelled_before_a_retry_is_refunded(order, client):
    order.daemon.stop()
    order.daemon.write_config({"handlers": ["handlers"], "retry": {"base": "300d", "cap": "300d"}})
    order.daemon.start()
    order.place(charge="fail")
    wait_until(lambda: client.status(order.task).state is State.RETRY)
    assert order.cancel() == ["reserve", "charge", "refund", "release"]


@pytest.mark.slow
def test_a_retry_a_wait_and_a_restart_refund_nothing(order, client):
    order.place(charge="fail")
    order.wait_for_shipment()
    order.daemon.stop()
    order.daemon.start()
    client.signal(order.task.id, "shipped", True)
    assert client.result(order.task, timeout=LONG_S) == "shipped"
    assert order.effects() == ["reserve", "charge", "charge"]


@pytest.mark.slow
def test_an_order_that_is_not_shipped_is_refunded_even_if_cancelled_meanwhile(order, client):
    order.place()
    client.signal(order.task.id, "shipped", False)
    assert client.result(order.task, timeout=LONG_S) == "refunded"
    assert order.effects() == ["reserve", "charge", "refund", "release"]

    order.place(refund="hang")
    client.signal(order.task.id, "shipped", False)
    wait_until(lambda: "refund" in order.effects())
    assert order.cancel() == ["reserve", "charge", "refund", "refund", "release"]


@pytest.mark.slow
@pytest.mark.parametrize("order", ["async"], indirect=True)  # a timeout does not interrupt a thread
def test_the_last_timeout_refunds_too(order, client):
    order.place({"timeout": "2s", "max_retry": 0}, reserve="hang")
    wait_until(lambda: client.status(order.task).done)
    assert client.status(order.task).error.startswith("TimeoutError")
    assert order.effects() == ["reserve", "refund", "release"]
