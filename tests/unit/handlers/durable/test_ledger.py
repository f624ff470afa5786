"""What the threads of one handler share."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from chronosd.handlers.durable import ledger
from chronosd.handlers.durable.taken_signals import TakenSignals


def test_two_threads_that_first_use_the_taken_signals_at_once_get_the_same(monkeypatch):
    """A cached_property would build one for each, and both could take one value."""
    both_are_building = threading.Barrier(2)

    def build_slowly(*args):
        with suppress(threading.BrokenBarrierError):  # the other thread is kept out
            both_are_building.wait(timeout=0.2)
        return TakenSignals(*args)

    monkeypatch.setattr(ledger, "TakenSignals", build_slowly)
    shared = ledger.Ledger({}, None)
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda _: shared.taken, range(2))
    assert first is second
