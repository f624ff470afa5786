"""The overview's chart of wait times."""

from collections import Counter

import pytest

from chronosd.inspector.history import LiveHistory
from chronosd.inspector.inspector import HistoryPoint
from chronosd.web.console import history


@pytest.mark.parametrize(
    ("waits", "shown"), [({900.0: 40}, "≤ 15m"), ({float("inf"): 40}, "> 1d"), ({}, "0s")]
)
def test_a_wait_time_is_shown_as_the_bound_of_its_bucket(waits: dict[float, int], shown: str) -> None:
    point = HistoryPoint(Counter(mail=40), Counter(), Counter(waits), 60, 60, True)
    *_, chart = history.charts(LiveHistory((point,)), 120.0)
    assert (chart.now, chart.unit, chart.most) == (shown, f"median, p99 {shown}", shown)
    assert f"p99 {shown}" in chart.labels[-1]
