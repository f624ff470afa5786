"""The order in workflows.md is refunded wherever its cancellation arrives, and not otherwise."""

import json
import os
import re
import signal

import pytest
import yaml

from chronosd import State
from tests.support.interfaces.scrape import address, scrape, total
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
    if fault == "outlast":
        time.sleep(3600)
    try:
        while not current_task().stored.ledger.stopped_by:  # a thread's step ends after the cancellation
            await asyncio.sleep(0.01)
    finally:
        if fault == "hang, then fail":
            raise OSError("the connection is closed")

async def reserve(order): await effect("reserve")
async def charge_card(order, key): await effect("charge")
async def refund_if_charged(key): await effect("refund")
async def release_if_reserved(order): await effect("release")
"""
REFUNDED = ["reserve", "charge", "refund", "release"]
LATE = {"base": "300d", "cap": "300d"}
SECTION = "Clean up after a cancellation"


class Order:
    """A daemon with the handler of the manual, and one task of it."""

    def __init__(self, daemon, client, inspector, *, is_sync):
        self.daemon, self._is_sync = daemon(), is_sync
        self._client, self._inspector = client, inspector

    def deploy(self, old="", new="", **keys):
        """Starts the daemon, with ``old`` replaced in the manual's code."""
        source = SHOP + "".join(blocks("workflows", "python", SECTION))
        assert old in source
        source = source.replace(old, new)
        if self._is_sync:
            source = re.sub(r"\b(async|await) ", "", source).replace("asyncio.sleep", "time.sleep")
            source = source.replace("asyncio.CancelledError", "Interrupted")
        self.daemon.write_handlers(source)
        config = {"handlers": ["handlers"], "retry": {"base": "10ms"}, "forward_interval": "20ms"}
        self.daemon.write_config(config | keys)
        self.daemon.start()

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
        return self.effects_once_cancelled()

    def effects_once_cancelled(self):
        wait_until(lambda: self._client.status(self.task).done)
        status = self._client.status(self.task)
        assert (status.state, status.error) == (State.ARCHIVED, "cancelled")
        return self.effects()


@pytest.fixture(params=["async", "sync"])
def order(request, daemon, client, inspector):
    return Order(daemon, client, inspector, is_sync=request.param == "sync")


def test_an_order_that_is_cancelled_in_its_wait_is_refunded_despite_a_kill(order):
    order.deploy()
    order.place(refund="kill", release="fail")
    order.wait_for_shipment()
    assert order.cancel() == ["reserve", "charge", "refund", "refund", "release", "release"]


def test_an_order_that_is_cancelled_in_a_step_is_refunded_despite_a_kill(order):
    order.deploy()
    for done in (["reserve"], ["reserve", "charge"]):
        order.place(**{done[-1]: "hang"}, refund="kill")
        wait_until(lambda done=done: order.effects() == done)
        assert order.cancel() == [*done, "refund", "refund", "release"]


@pytest.mark.slow
def test_an_order_that_is_cancelled_before_a_retry_is_refunded(order, client):
    order.deploy(retry=LATE)
    order.place(charge="fail")
    wait_until(lambda: client.status(order.task).state is State.RETRY)
    assert order.cancel() == ["reserve", "charge", "refund", "release"]


@pytest.mark.slow
def test_a_retry_a_wait_and_a_restart_refund_nothing(order, client):
    order.deploy()
    order.place(charge="fail")
    order.wait_for_shipment()
    order.daemon.stop()
    order.daemon.start()
    client.signal(order.task.id, "shipped", True)
    assert client.result(order.task, timeout=LONG_S) == "shipped"
    assert order.effects() == ["reserve", "charge", "charge"]


@pytest.mark.slow
def test_an_order_that_is_not_shipped_is_refunded_even_if_cancelled_meanwhile(order, client):
    order.deploy()
    order.place()
    client.signal(order.task.id, "shipped", False)
    assert client.result(order.task, timeout=LONG_S) == "refunded"
    assert order.effects() == ["reserve", "charge", "refund", "release"]

    order.place(refund="hang")
    client.signal(order.task.id, "shipped", False)
    wait_until(lambda: "refund" in order.effects())
    assert order.cancel() == ["reserve", "charge", "refund", "refund", "release"]


@pytest.mark.slow
def test_an_order_whose_step_fails_after_the_cancellation_is_refunded(order, inspector):
    order.deploy()
    order.place(charge="hang, then fail")
    wait_until(lambda: "charge" in order.effects())
    assert order.cancel() == REFUNDED
    assert inspector.run_all("default").left_out == 1


@pytest.mark.slow
def test_an_order_that_is_cancelled_after_a_kill_in_a_step_is_refunded(order, client, inspector):
    order.deploy(retry=LATE)
    order.place(charge="outlast")
    wait_until(lambda: "charge" in order.effects())
    inspector.pause("default")
    os.kill(order.daemon.worker_pids()[0], signal.SIGKILL)
    wait_until(lambda: client.status(order.task).state is not State.ACTIVE)
    client.cancel(order.task)
    inspector.resume("default")
    assert order.effects_once_cancelled() == REFUNDED


@pytest.mark.slow
def test_an_order_whose_worker_is_killed_by_a_forced_cancellation_is_refunded(order, client):
    order.deploy()
    order.place(charge="outlast")
    wait_until(lambda: "charge" in order.effects())
    client.cancel(order.task, force=True)
    assert order.effects_once_cancelled() == REFUNDED


@pytest.mark.slow
def test_an_order_that_is_cancelled_on_a_frozen_host_is_refunded_by_another(order, daemon, client):
    order.deploy(recover_min_idle="2s", heartbeat_interval="200ms", recover_interval="200ms")
    order.place(charge="outlast")
    wait_until(lambda: "charge" in order.effects())
    frozen = order.daemon
    other = daemon(handlers=(frozen.directory / "handlers.py").read_text())
    other.config_path.write_text(frozen.config_path.read_text())
    for pid in (frozen.pid, *frozen.worker_pids()):
        os.kill(pid, signal.SIGSTOP)
    client.cancel(order.task)
    other.start()
    assert order.effects_once_cancelled() == ["reserve", "charge"]
    assert (other.directory / "effects").read_text().split() == ["refund", "release"]


@pytest.mark.slow
def test_an_order_that_is_cancelled_after_its_step_has_outlasted_a_stop_is_refunded(order, client):
    order.deploy(shutdown_timeout="10ms")
    order.place(charge="outlast")
    wait_until(lambda: "charge" in order.effects())
    order.daemon.stop()
    client.cancel(order.task)
    order.daemon.start()
    assert order.effects_once_cancelled() == REFUNDED


@pytest.mark.slow
def test_an_order_that_is_refunded_at_its_last_timeout_is_left_out_of_bulk_reruns(order, client, inspector):
    # a timeout interrupts a sync handler only in the main thread
    order.deploy(pools={"main": {"queues": ["default"], "workers": 1, "concurrency": 1}})
    order.place({"timeout": "2s", "max_retry": 0}, charge="hang")
    wait_until(lambda: client.status(order.task).done)
    assert client.status(order.task).error.startswith("TimeoutError")
    assert (order.effects(), inspector.find_task(order.task.id).decision) == (REFUNDED, "compensated")
    assert inspector.run_all("default").left_out == 1


@pytest.mark.slow
def test_a_new_step_before_the_try_fails_the_clean_up_until_it_is_moved(order, client, inspector):
    order.deploy()
    order.place()
    order.wait_for_shipment()
    order.daemon.stop()
    block, step = "    try:\n        await task", 'await task.step("screen", effect, "screen")\n'
    order.deploy(block, f"    {step}{block}", http={"listen": "127.0.0.1:0"})
    client.cancel(order.task)
    for _ in range(2):
        wait_until(lambda: client.status(order.task).done)
        assert "has run: step 'screen' has no result" in client.status(order.task).error
        findings = json.loads(order.daemon.run_command("doctor", "--json").stdout)["findings"]
        assert "new-dead-letters" in [finding["code"] for finding in findings]
        assert inspector.run_all("default").moved == 1
    wait_until(lambda: client.status(order.task).done)
    counter = "chronos_tasks_processed_total"  # which ChronosDeadLetters reads
    wait_until(lambda: total(scrape(address(order.daemon)), counter, outcome="archived") == 3)

    order.daemon.stop()
    order.deploy(block, f"    try:\n        {step}        await task")
    inspector.run_task(order.task.id)
    assert order.effects_once_cancelled() == REFUNDED


@pytest.mark.slow
@pytest.mark.parametrize("order", ["sync"], indirect=True)  # the manual's second handler is sync
def test_the_handler_for_cancelled_tasks_refunds_an_order_without_a_clean_up(order, client, inspector):
    (keys,) = blocks("workflows", "yaml", SECTION)
    wait = "        if await task.wait_for"
    order.deploy(wait, f'        effect("plain")\n{wait}', **yaml.safe_load(keys))
    order.place(plain="outlast")
    wait_until(lambda: "plain" in order.effects())
    client.cancel(order.task, force=True)
    wait_until(lambda: "release" in order.effects())
    assert order.effects() == ["reserve", "charge", "plain", "refund", "release"]
    assert not inspector.list_tasks("default", "archived").tasks


@pytest.mark.slow
@pytest.mark.parametrize("order", ["sync"], indirect=True)
def test_the_handler_for_cancelled_tasks_spares_an_order_that_has_been_rerun(order, client, inspector):
    (keys,) = map(yaml.safe_load, blocks("workflows", "yaml", SECTION))
    keys["on_dead_letter"]["queue"] = "backlog"
    inspector.pause("backlog")
    wait = "        if await task.wait_for"
    order.deploy(wait, f'        effect("plain")\n{wait}', queues={"default": 1, "backlog": 1}, **keys)
    order.place(plain="outlast")
    wait_until(lambda: "plain" in order.effects())
    client.cancel(order.task, force=True)
    (notice,) = wait_until(lambda: inspector.list_tasks("backlog", "pending").tasks)
    inspector.run_task(order.task.id)
    client.signal(order.task.id, "shipped", True)
    assert client.result(order.task, timeout=LONG_S) == "shipped"
    inspector.resume("backlog")
    wait_until(lambda: client.status(notice.id, queue="backlog").state is None)
    assert "refund" not in order.effects()
