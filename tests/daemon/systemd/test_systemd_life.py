"""chronosd's life as a service: started, killed, frozen, stopped, misconfigured, without its Redis."""

import os
import signal
import time
from collections import Counter

import pytest

from chronosd import Client
from tests.support.daemons.service import MakeService, Service
from tests.support.processes import gone, wait_gone
from tests.support.queues.queue_view import QueueView
from tests.support.servers.proxy import Proxy
from tests.support.waiting import PROMPT_S, wait_until

pytestmark = pytest.mark.systemd
EXIT_BAD_CONFIG = 78


def started(service: Service) -> int:
    return sum(service.ledger.starts().values())


def enqueue(client: Client, count: int, **args: object) -> Counter[str]:
    return Counter(info.id for info in client.enqueue_many([("count", args)] * count))


def wait_ended(service: Service, ids: Counter[str]) -> None:
    def ended() -> bool:
        return set(service.ledger.ends()) == set(ids)

    wait_until(ended, what=f"the end of {len(ids)} tasks:\n{service.journal_tail()}")


def test_start_returns_when_every_worker_can_work_and_stop_drains(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.write_config(workers=3)
    one.start()
    active, state, text = one.show("ActiveState", "SubState", "StatusText")
    assert (active, state) == ("active", "running")
    assert text.startswith("3 of 3 workers running")  # on a busy machine, Redis may briefly seem unavailable
    one.wait_show(StatusText="3 of 3 workers running")
    assert len(one.workers()) == 3
    ids = enqueue(client, 8, sleep=1.0)
    wait_until(lambda: started(one) == 8, what="running tasks")
    one.systemctl("stop")
    assert one.ledger.ends() == ids
    assert one.ledger.starts() == ids
    assert one.show("ActiveState", "Result", "ExecMainStatus") == ("inactive", "success", "0")
    assert one.processes() == set()


def test_a_killed_worker_is_replaced_and_systemd_never_learns_of_it(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.start()
    ids = enqueue(client, 16, sleep=0.5)
    wait_until(lambda: started(one) >= 8, what="running tasks")
    worker, _ = one.workers()
    os.kill(worker, signal.SIGKILL)
    wait_ended(one, ids)
    wait_until(lambda: len(one.workers()) == 2, what="two workers")
    assert worker not in one.workers()
    assert one.show("ActiveState", "NRestarts") == ("active", "0")


@pytest.mark.slow(in_gate=True)
def test_a_killed_supervisor_is_restarted_and_every_task_finishes(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.start()
    ids = enqueue(client, 40, until=f"/var/lib/{one.name}/go")
    wait_until(lambda: started(one) >= 16, what="running tasks")
    first, workers = one.main_pid, one.workers()
    # recover_min_idle is 30 s: only the boards that the runtime directory kept can tell so soon
    one.systemctl("kill", "-s", "KILL", "--kill-whom=main")
    wait_gone(workers)
    (one.state_dir / "go").touch()
    wait_ended(one, ids)
    one.wait_show(ActiveState="active", NRestarts="1")
    assert one.main_pid != first
    ended = {(entry.id, entry.pid) for entry in one.ledger.entries("end")}
    interrupted = [entry.id for entry in one.ledger.entries("start") if (entry.id, entry.pid) not in ended]
    assert interrupted
    assert one.ledger.starts() == Counter([*ids, *interrupted])


@pytest.mark.slow
def test_a_frozen_supervisor_is_restarted_by_the_watchdog(service: MakeService, client: Client) -> None:
    one = service()
    one.drop_in("impatient", "WatchdogSec=2")
    one.start()
    ids = enqueue(client, 8, sleep=1.5)
    wait_until(lambda: started(one) >= 8, what="running tasks")
    frozen = one.main_pid
    os.kill(frozen, signal.SIGSTOP)
    one.wait_show(NRestarts="1", ActiveState="active")
    assert gone(frozen)
    assert "Watchdog timeout" in one.journal_text()
    assert "chronosd/supervisor/loop.py" in one.journal_text(), "where it stood"
    wait_ended(one, ids)


def test_a_mute_redis_is_no_reason_for_the_watchdog_or_a_restart(
    service: MakeService, client: Client, proxy: Proxy
) -> None:
    # A healthy daemon killed by ABRT because its loop waited for something slow would run every task again.
    one = service()
    one.drop_in("impatient", "WatchdogSec=2")
    one.start()
    first = one.main_pid
    proxy.mode = "mute"
    muted_at = time.monotonic()
    wait_until(lambda: "redis unavailable" in one.show("StatusText")[0], what="the outage in the status")
    wait_until(lambda: time.monotonic() - muted_at > 5, what="two and a half periods of the watchdog")
    proxy.mode = "refuse"
    wait_until(lambda: "refused" in one.show("StatusText")[0], what="the refusal in the status")
    proxy.mode = "pass"
    wait_ended(one, enqueue(client, 8))
    assert one.main_pid == first
    one.wait_show(StatusText="2 of 2 workers running", NRestarts="0", ActiveState="active")


def test_a_stop_may_take_shutdown_timeout_even_if_the_unit_allows_less(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.drop_in("impatient", "TimeoutStopSec=4")
    one.write_config(shutdown_timeout="100s")
    one.start()
    ids = enqueue(client, 4, sleep=6.0)
    wait_until(lambda: started(one) == 4, what="running tasks")
    one.systemctl("stop")
    assert one.show("ActiveState", "Result") == ("inactive", "success")
    assert one.processes() == set()
    assert one.ledger.ends() == ids


@pytest.mark.slow
def test_a_drain_that_outlasts_its_limit_hands_back_within_systemds(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.write_config(shutdown_timeout="500ms", kill_grace="500ms")
    one.start()
    ids = enqueue(client, 4, sleep=60.0)
    blocked = client.enqueue("block", {"sleep": 600})
    wait_until(lambda: started(one) == 5, what="running tasks")
    began = time.monotonic()
    one.systemctl("stop")
    assert time.monotonic() - began < PROMPT_S
    assert one.show("ActiveState", "Result") == ("inactive", "success")
    assert one.processes() == set()
    one.start()
    again = Counter(dict.fromkeys([*ids, blocked.id], 2))
    wait_until(lambda: one.ledger.starts() == again, what="all of them again, at once")


BAD = {
    "yaml": ("queues: [", {}, "chronos.yaml:"),
    "key": (None, {"qeues": {"default": 1}}, "did you mean"),
    "module": (None, {"handlers": {"x": "no_such_module:x"}}, "no_such_module"),
}


@pytest.mark.parametrize("mistake", BAD)
def test_a_mistake_in_the_file_fails_the_start_with_78_and_no_second_try(
    service: MakeService, mistake: str
) -> None:
    text, keys, said = BAD[mistake]
    one = service()
    one.write_config(**keys)
    if text is not None:
        one.write_text(text)
    assert one.systemctl("start", check=False).returncode != 0
    assert one.show("ActiveState", "Result", "NRestarts", "ExecMainStatus") == (
        *("failed", "exit-code", "0"),
        str(EXIT_BAD_CONFIG),
    )
    wait_until(lambda: said in one.journal_text("-p", "err"), what=one.journal_tail())


def test_a_missing_file_is_a_mistake_too(service: MakeService) -> None:
    one = service()
    one.config_path.unlink()
    one.systemctl("start", check=False)
    assert one.show("ActiveState", "NRestarts", "ExecMainStatus") == ("failed", "0", str(EXIT_BAD_CONFIG))


@pytest.mark.slow
def test_handlers_that_cannot_be_loaded_just_now_are_tried_again(
    service: MakeService, client: Client
) -> None:
    one = service()
    one.write_config(handlers={"count": "handlers:count"})
    one.write_handlers("raise ConnectionError('the database is away')")
    one.systemctl("start", "--no-block")
    wait_until(lambda: int(one.show("NRestarts")[0]) >= 1, what="a second try")
    assert "the database is away" in one.journal_text("-p", "err")
    one.write_handlers("from tests.support.apps.jobs import count")
    one.wait_show(ActiveState="active", SubState="running")
    wait_ended(one, enqueue(client, 1))


@pytest.mark.slow
def test_a_start_that_has_to_wait_waits_and_says_for_what(
    service: MakeService, client: Client, proxy: Proxy
) -> None:
    # Neither a start that times out nor thousands of restarts: imports and Redis may both take longer than
    # systemd would give them by itself.
    proxy.mode = "refuse"
    one = service()
    # The supervisor can ask for more time only after Python has imported it: seconds on a busy machine.
    limit_s = round(PROMPT_S)
    one.drop_in("impatient", f"TimeoutStartSec={limit_s}", f"WatchdogSec={limit_s}")
    one.write_config(handlers={"count": "handlers:count"})
    one.write_handlers(f"import time\ntime.sleep({limit_s + 1})\nfrom tests.support.apps.jobs import count")
    ids = enqueue(client, 4)
    one.systemctl("start", "--no-block")
    wait_until(lambda: "redis unavailable" in one.show("StatusText")[0], what="the reason in the status")
    assert one.show("StatusText")[0].startswith("starting: 0 of 2 workers")
    time.sleep(limit_s + 1)
    assert one.show("SubState", "NRestarts") == ("start", "0"), one.journal_tail()
    proxy.mode = "pass"
    one.wait_show(ActiveState="active", NRestarts="0", StatusText="2 of 2 workers running")
    wait_ended(one, ids)


def test_a_task_that_ends_during_a_stop_without_redis_does_not_run_again_at_the_next_start(
    service: MakeService, client: Client, proxy: Proxy, queue: QueueView
) -> None:
    """Only its worker's board shows that it has ended, and the board is in the runtime directory."""
    one = service()
    one.write_config(shutdown_timeout="1s")
    one.start()
    ids = enqueue(client, 1, until=f"/var/lib/{one.name}/go")
    wait_until(lambda: started(one) == 1, what="a running task")
    proxy.mode = "refuse"
    (one.state_dir / "go").touch()
    wait_ended(one, ids)
    one.systemctl("stop")
    assert queue.entries() == 1
    proxy.mode = "pass"
    one.start()
    wait_until(lambda: queue.entries() == 0, what="the acknowledgement")
    assert one.ledger.starts() == ids
