"""When a backlog has an outlook, and what that says."""

from collections import Counter

import pytest

from chronosd.inspector.backlog import arrival_rate, outlook
from chronosd.inspector.history import LiveHistory
from chronosd.inspector.inspector import HistoryPoint, QueueStats


def predicted(minutes: str, arrivals: float | None = 0, *, waited_s: float = 3600, paused: bool = False):
    """For 1,200 pending tasks. Each word has a minute's ends, after R for a reload; - is unknown."""
    points = tuple(
        HistoryPoint(
            Counter(q=int(word.strip("R-") or 0)), at=60 * place, is_known=word != "-", reloads="R" in word
        )
        for place, word in enumerate(minutes.split())
    )
    stats = QueueStats("q", 1200, 4, 0, 0, 0, 0, paused, waited_s, 1)
    found = outlook(stats, arrivals, LiveHistory(points), now=60 * len(points) + 20)
    return found and (found.empty_in_s or found.trend)


@pytest.mark.parametrize(
    ("minutes", "arrivals", "expected"),
    [
        ("120 120 120", 0, 600),
        ("120 120 120", 60, 1200),
        ("1000 1000", 0, 70),
        ("120 120 120", 115, "level"),
        ("120 120 120", 217, "growing"),
        pytest.param("120 120 120 120 R30", 0, 600, id="just after a reload"),
        pytest.param("120 120 20 120 120", 0, 600, id="after a short pause"),
        pytest.param("9 9 9 9 9 9 120 120 120", 0, 600, id="minutes after scaling"),
        pytest.param("40 40 40 40 120", 0, None, id="just after scaling"),
        pytest.param("120 120 120 120 0", 0, None, id="the workers have stopped"),
        pytest.param("3 3 3 3 3", 0, None, id="slow tasks"),
        pytest.param("0 0 0 30 0", 0, None, id="one slow batch"),
        pytest.param("- - - - 120", 0, None, id="a single minute"),
        pytest.param("120 120 120", None, None, id="unknown arrivals"),
        pytest.param("20 20 20", 16, None, id="a difference that chance explains"),
    ],
)
def test_the_outlook_follows_the_latest_minutes(minutes, arrivals, expected):
    assert predicted(minutes, arrivals) == expected


@pytest.mark.parametrize(
    ("minutes", "waited_s", "expected"),
    [
        ("10 10 10 120 120", 150, 600),
        ("10 10 100 120", 90, 600),
        ("10 10 120", 90, None),
        ("10 10 10", 70, None),
    ],
)
def test_the_minutes_before_the_backlog_do_not_lower_the_rate(minutes, waited_s, expected):
    assert predicted(minutes, waited_s=waited_s) == expected


def test_a_paused_queue_has_no_outlook():
    assert predicted("120 120 120", paused=True) is None


@pytest.mark.parametrize(
    ("ages_s", "expected"),
    [
        pytest.param([2 * n for n in range(1, 201)], 29, id="counted"),
        pytest.param([n / 10 for n in range(1, 201)], 600, id="extrapolated"),
        pytest.param([300] * 200, 0, id="an old batch"),
        pytest.param([5] * 200, None, id="a new batch"),
        pytest.param([n / 1000 for n in range(1, 201)], None, id="too brief"),
    ],
)
def test_arrivals_are_read_from_the_ages_of_the_newest_tasks(ages_s, expected):
    assert arrival_rate(ages_s) == expected
