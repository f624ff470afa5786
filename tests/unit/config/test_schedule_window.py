"""The delays that a spread gives to many schedules, and a window's JSON."""

from collections import Counter

import pytest

from chronosd.config.schedule_window import Window


def test_2000_schedules_are_spread_evenly_over_an_hour():
    window = Window(spread_ms=3_600_000)
    by_minute = Counter(window.delay_ms(f"digest:{tenant}") // 60_000 for tenant in range(2000))
    assert sorted(by_minute) == list(range(60))
    chi_squared = sum((count - 2000 / 60) ** 2 / (2000 / 60) for count in by_minute.values())
    assert chi_squared < 87.2  # the 99th percentile for 59 degrees of freedom


def test_an_end_at_the_epoch_is_an_end():
    assert Window.from_json(Window(end_at=0).to_json()).has_ended(1)


@pytest.mark.parametrize("value", ["soon", 1.5, True, [], 10**30])
def test_a_value_that_another_program_has_written_is_ignored(value):
    assert Window.from_json({"end_at": value, "spread_ms": value}) == Window()
