"""Which starts and reloads are compared, and which attempts are on their sides."""

from collections.abc import Callable
from math import comb, log
from random import Random
from statistics import NormalDist

import pytest

from chronosd.inspector.deployments import Change, choose, deployments
from chronosd.inspector.inspector import HistoryPoint, KindCounts
from chronosd.ipc.metrics import BUCKETS, bucket_of

SIGMA = log(10) / NormalDist().inv_cdf(0.99)
"""Of a log-normal distribution whose p99 is ten times its median."""
RUN_TIMES: dict[str, Callable[[Random], float]] = {
    "log-normal": lambda random: 0.2 * random.lognormvariate(0, SIGMA),
    "log-normal, in wide buckets": lambda random: 100 * random.lognormvariate(0, SIGMA),
    "exponential": lambda random: random.expovariate(1),
    "Pareto": lambda random: 0.3 * random.paretovariate(1.7),
    "one in twenty is slow": lambda random: random.uniform(0.8, 1.2) * (2 if random.random() < 0.05 else 0.2),
}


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


def timed(run_times: list[float]) -> KindCounts:
    buckets = [0] * BUCKETS
    for seconds in run_times:
        buckets[bucket_of(seconds)] += 1
    return KindCounts(len(run_times), 0, round(1000 * sum(run_times)), tuple(buckets))


def share_of_slower(distribution: str, before: int, after: int, factor: float, kinds: int) -> float:
    random, draw = Random(1), RUN_TIMES[distribution]
    changes = (
        Change(
            timed([draw(random) for _ in range(before)]), timed([factor * draw(random) for _ in range(after)])
        )
        for _ in range(kinds)
    )
    return sum(change.is_slower for change in changes) / kinds


@pytest.mark.parametrize("distribution", RUN_TIMES)
@pytest.mark.parametrize(("before", "after"), [(20, 20), (50, 50), (20, 200), (200, 20)])
def test_few_unchanged_kinds_are_slower(distribution: str, before: int, after: int) -> None:
    assert share_of_slower(distribution, before, after, 1, kinds=1000) <= 0.035


@pytest.mark.parametrize("distribution", RUN_TIMES)
@pytest.mark.parametrize(("count", "factor", "least"), [(20, 3, 0.5), (20, 10, 0.95), (200, 2, 0.85)])
def test_a_real_slowdown_is_found(distribution: str, count: int, factor: float, least: float) -> None:
    assert share_of_slower(distribution, count, count, factor, kinds=200) >= least


@pytest.mark.parametrize(("after_s", "is_slower"), [(1.4, False), (1.6, True)])
def test_a_certain_slowdown_counts_only_from_a_half_on(after_s: float, is_slower: bool) -> None:
    assert Change(timed([1.0] * 5000), timed([after_s] * 5000)).is_slower is is_slower


@pytest.mark.parametrize("slow_s", [8, 50, 290, 3000, 100_000])
@pytest.mark.parametrize("before", [20, 40, 400, 4000])
def test_one_very_slow_attempt_among_forty_is_no_slowdown(before: int, slow_s: float) -> None:
    change = Change(timed([0.2] * before), timed([0.2] * 39 + [slow_s]))
    assert (change.slowdown > 1.5, change.is_slower) == (True, False)


def test_a_slowdown_within_one_bucket_is_found() -> None:
    assert Change(timed([70] * 20), timed([280] * 19 + [310])).is_slower


def test_one_slow_attempt_ranks_below_a_smaller_slowdown_of_all() -> None:
    before = timed([0.2] * 20)
    outlier, steady = Change(before, timed([0.2] * 19 + [8])), Change(before, timed([0.4] * 20))
    assert (outlier.is_slower, steady.is_slower) == (False, True)
    assert outlier.slowdown > steady.slowdown
    assert outlier.severity < steady.severity


@pytest.mark.parametrize("share", [0.002, 0.01, 0.03, 0.1, 0.5])
@pytest.mark.parametrize(("before", "after"), [(20, 20), (100, 100), (20, 500), (500, 20)])
def test_few_unchanged_kinds_fail_more(share: float, before: int, after: int) -> None:
    def binomial(count: int) -> list[tuple[KindCounts, float]]:
        chances = (comb(count, k) * share**k * (1 - share) ** (count - k) for k in range(count + 1))
        return [(KindCounts(count, k), chance) for k, chance in enumerate(chances) if chance > 1e-7]

    sides = binomial(before), binomial(after)
    assert sum(p * q for one, p in sides[0] for other, q in sides[1] if Change(one, other).fails_more) <= 0.03


def test_a_kind_is_slower_if_only_its_slow_attempts_have_become_much_slower() -> None:
    assert Change(timed([0.05] * 2700 + [2] * 300), timed([0.05] * 2700 + [20] * 300)).is_slower
    assert Change(timed([0.05] * 1000), timed([0.05] * 950 + [30] * 50)).is_slower
