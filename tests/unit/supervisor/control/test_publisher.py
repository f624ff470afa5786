"""When the supervisor writes the shared status for the web process."""

from types import SimpleNamespace

import pytest

from chronosd.supervisor.control.publisher import Publisher


def written_at(change):
    """The seconds at which the shared status is written, if ``change`` happens to an idle daemon at 103.5."""
    written = []

    def new_status():
        return SimpleNamespace(write=lambda at: written.append(at) or True)

    daemon = SimpleNamespace(
        shared_status=new_status(), new_status=new_status, text="running", read_at=99, asleep_since=99
    )
    daemon.line, daemon.queue_metrics = lambda: daemon.text, daemon
    daemon.sleep = SimpleNamespace(all_sleep=lambda since: daemon.asleep_since < since)
    publisher = Publisher(daemon, daemon, daemon)
    publisher.document = lambda now: now
    for now in range(100, 108):
        if now == 104:
            vars(daemon).update(change(daemon))
        publisher.tick(now)
    return written


def test_an_idle_daemon_writes_every_third_second():
    assert written_at(lambda _: {}) == [100, 103, 106]


def test_a_daemon_with_an_awake_queue_writes_every_second():
    assert written_at(lambda _: {"asleep_since": float("inf")}) == [100, 103, 104, 105, 106, 107]


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda _: {"text": "0 of 1 worker running"}, id="status"),
        pytest.param(lambda _: {"read_at": 103.5}, id="sizes of queues"),
        pytest.param(lambda _: {"asleep_since": 103.9}, id="a task between two ticks"),
        pytest.param(lambda daemon: {"shared_status": daemon.new_status()}, id="another shared status"),
    ],
)
def test_a_change_is_written_at_the_next_tick(change):
    assert written_at(change) == [100, 103, 104, 107]
