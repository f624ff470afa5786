"""How long the leader waits between its ticks."""

import pytest

from chronosd.supervisor.processes.beat import _MIN_SILENCE_S

pytestmark = pytest.mark.integration


def test_the_leader_waits_until_its_next_tick_but_never_seems_to_hang(shop):
    soon_s, late_s = shop.script("""
        from unittest.mock import Mock, patch
        from chronosd.contrib.celery.beat import process

        found = []
        for next_tick_s in (3, 300):
            link = Mock(must_exit=False)
            link.wait.side_effect = lambda _: link.configure_mock(must_exit=True)
            with patch.multiple(process, Lease=Mock(), time=Mock(monotonic=lambda: 1000.0)):
                process.BeatProcess(app, link)._tick_until_exit(Mock(tick=lambda: next_tick_s))
            found += link.wait.call_args.args
    """)
    assert soon_s == 3
    assert soon_s < late_s < _MIN_SILENCE_S / 2
