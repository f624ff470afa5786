"""Which starts and reloads are compared, and which attempts are on their sides."""

from __future__ import annotations

import pytest

from chronosd.inspector.deployments import Change, choose, deployments
from chronosd.inspector.inspector import HistoryPoint, KindCounts


def attempts(count: int, mean_ms: float, failed: int = 0) -> KindCounts:
    return KindCounts(count, failed, round(count * mean_ms), (count,))


def history(text: str, count: int = 20, seconds: int = 60) -> list[HistoryPoint]:
    """A point for each word: the mean run time in ms, after S for a start or R for a reload; - is unknown."""
    return [
        HistoryPoint(at=place * seconds, seconds=seconds)
        if word == "-"
        else HistoryPoint(
            at=place * seconds,
            seconds=seconds,
            is_known=True,
            kinds={"k": attempts(count, int(word.lstrip("SR")))},
            starts=word.count("S"),
            reloads=word.count("R"),
        )
        for place, word in enumerate(text.split())
    ]


def compared(points: list[HistoryPoint]) -> dict[int, tuple[int, ...]]:
    """By the place of each deployment, the mean run times in ms on its sides."""
    return {
        one.began_at // points[0].seconds: tuple(
            side.run_ms // side.ended
            for change in one.changes.values()
            for side in (change.before, change.after)
        )
        for one in deployments(points)
    }


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("64 R999 185", {1: (64, 185)}, id="the point with the mark is left out"),
        pytest.param("64 - S999 185", {2: (64, 185)}, id="a start is a mark too"),
        pytest.param("- S64 R999 185", {2: (64, 185)}, id="the first start only begins the counts"),
        pytest.param("64 R99 S99 120 S99 185", {1: (64, 185)}, id="neighbouring marks are merged"),
        pytest.param("64 R9 185 185 R9 70", {1: (64, 185), 4: (185, 70)}, id="a side ends at the next mark"),
        pytest.param("- R64 64", {}, id="nothing precedes it"),
        pytest.param("64 R185", {1: ()}, id="nothing follows it yet"),
    ],
)
def test_the_sides_of_a_deployment(text: str, expected: dict[int, tuple[int, ...]]) -> None:
    assert compared(history(text)) == expected


def test_only_adjacent_quarters_of_an_hour_are_merged() -> None:
    assert compared(history("1 R9 S9 2 R9 3", seconds=900)) == {1: (1, 2), 4: (2, 3)}


def test_a_kind_needs_twenty_attempts_on_each_side() -> None:
    assert compared(history("64 R9 185 185", count=19)) == {1: ()}
    assert compared(history("64 64 R9 185", count=19)) == {2: ()}


def test_the_default_is_the_latest_deployment_with_enough_attempts_after_it() -> None:
    first, second, latest = offered = deployments(history("1 R9 R9 2 2 R9 3 3 S9"))
    assert [choose(offered, at) for at in (0, 60, 179, 180, 480)] == [second, first, first, second, latest]
    assert choose([latest], 0) is latest
    assert choose([], 0) is None


def test_a_change_of_a_very_short_run_time_is_no_slowdown() -> None:
    assert Change(attempts(100, 0.33), attempts(100, 0.5)).slowdown < 1.05
    assert Change(attempts(100, 64), attempts(100, 185)).slowdown > 2.5


@pytest.mark.parametrize(
    ("count", "before", "after", "has_risen"),
    [
        (20, 0, 1, False),
        (20, 0, 6, True),
        (20, 6, 0, False),
        (20, 20, 20, False),
        (10**6, 0, 500, False),
        (5000, 0, 100, True),
    ],
)
def test_only_a_clear_rise_of_failures_counts(count: int, before: int, after: int, has_risen: bool) -> None:
    change = Change(attempts(count, 50, before), attempts(count, 50, after))
    assert (change.fails_more, change.severity > 1) == (has_risen, has_risen)


def test_attempts_that_all_crash_have_no_run_time_but_fail_more() -> None:
    change = Change(attempts(20, 50), KindCounts(20, 20))
    assert (change.slowdown, change.fails_more) == (0, True)
