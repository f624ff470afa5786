"""Orders that a worker's link has no room for are kept, and offered again until it takes them."""

import time
from types import SimpleNamespace
from typing import Any, cast

from chronosd.supervisor.processes.fleet import Fleet
from chronosd.supervisor.processes.worker import Phase, SupervisedWorker
from chronosd.supervisor.selector import Selector
from tests.support.rigs.config_text import MINIMAL, read


class Full:
    """A link that has no room at first."""

    def __init__(self) -> None:
        self.has_room = False
        self.took: list[Any] = []

    def send(self, message: Any) -> bool:
        if self.has_room:
            self.took.append(message)
        return self.has_room


def test_an_order_that_found_no_room_is_offered_again_when_the_fleet_is_due() -> None:
    """The instant at which that was due lay ahead of whoever asked, always: it never came."""
    link = Full()
    worker = SupervisedWorker(
        cast(Any, SimpleNamespace(index=0)),
        cast(Any, None),
        cast(Any, link),
        cast(Any, None),
        started_at=0.0,
        phase=Phase.RUNNING,
    )
    selector = Selector()
    fleet = Fleet(read(MINIMAL + "workers: 1\n"), cast(Any, None), selector)
    fleet.places[0].worker, fleet.places[0].spawn_at = worker, None
    assert fleet.due_at == float("inf")
    fleet.quiet(True)
    assert worker.unsent
    now = time.monotonic()
    assert fleet.due_at <= now
    fleet.tick(now)
    assert now < fleet.due_at <= now + 1.0  # not all the time
    link.has_room = True
    fleet.tick(fleet.due_at)
    assert link.took == [{"t": "quiet"}]
    assert fleet.due_at == float("inf")
    selector.close()


def test_a_new_worker_of_a_daemon_that_fetches_nothing_is_told_so_before_it_may_fetch() -> None:
    """It was told afterwards, and on a busy machine it had started a task by then."""
    link, selector = Full(), Selector()
    link.has_room = True
    worker = SupervisedWorker(
        cast(Any, SimpleNamespace(index=0)),
        cast(Any, None),
        cast(Any, link),
        cast(Any, None),
        started_at=0.0,
        phase=Phase.READY,
    )
    fleet = Fleet(read(MINIMAL + "workers: 1\n"), cast(Any, None), selector)
    fleet.places[0].worker, fleet.places[0].spawn_at = worker, None
    fleet.quiet(True)
    fleet.open_gate()
    assert link.took == [{"t": "quiet"}, {"t": "go"}]
    selector.close()
