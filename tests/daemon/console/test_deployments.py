"""What a real daemon marks as a deployment."""

import time

from chronosd.inspector.history import LiveHistoryReader
from tests.support.waiting import wait_until


def test_a_rolling_restart_is_marked_like_a_reload(daemon, inspector):
    def total(name):
        points = LiveHistoryReader(inspector).read(time.time() - 600).points
        return sum(getattr(point, name) for point in points)

    one = daemon(http={"listen": "127.0.0.1:0", "console": True}).start()
    wait_until(inspector.daemons)
    assert one.ask("restart", wait=True)["ok"]
    assert one.stop() == 0
    assert (total("starts"), total("reloads")) == (1, 1)
