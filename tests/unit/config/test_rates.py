"""Rates: their spellings, their spacing, and the form in which limits of keys and kinds are stored."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosd.broker.key_limits import KeyLimits
from chronosd.broker.tasks.limits import Limit
from chronosd.cli.check_explanation import describe
from chronosd.config.pitfalls import pitfalls
from chronosd.config.rates import Rate
from tests.support.rigs.config_text import problems, read

QUEUE = "handlers: {k: 'app:k'}\nqueues: {q: %s}"


@pytest.mark.parametrize(
    ("typed", "shown", "in_words", "interval_s", "stored"),
    [
        ("100/10s", "100/10s", "100 starts per 10s", 0.1, "10/s"),
        ("1/5m", "1/5m", "1 start per 5m", 300, "12/h"),
        ("0.50/s", "0.5/s", "0.5 starts per second", 2, "30/m"),
        ("3 per 90 minutes", "3/1h30m", "3 starts per 1h30m", 1800, "48/d"),
        ("14/week", "14/7d", "14 starts per 7d", 43_200, '14/7d","rate_limit":"2/d'),
        ("1/7m", "1/7m", "1 start per 7m", 420, "205/d"),
        ("120/1m", "120/m", "120 starts per minute", 0.5, "120/m"),
    ],
)
def test_a_rate_is_shown_enforced_and_stored(typed, shown, in_words, interval_s, stored):
    config = read(QUEUE % f"{{rate_limit: {typed}, per_kind: {{k: {{rate_limit: {typed}}}}}}}")
    queue = config.queues["q"]
    assert queue.rate_limit == shown
    assert dict(describe(config, {}))["limits"].startswith(f"q: {in_words}; q, kind k: {in_words}")
    assert Limit.of(queue).interval_us == interval_s * 1e6
    assert KeyLimits.of(queue).text == f'{{"per_kind":{{"k":{{"rate_limit":"{stored}"}}}}}}'
    assert pitfalls(config) == []


@given(st.decimals("1", "1000000", places=3), st.integers(1, 86_400))
def test_a_stored_rate_has_the_form_that_released_scripts_read_and_is_never_higher(starts, period_s):
    rate = Rate.parse(f"{starts}/{period_s}s")
    stored = rate.in_whole_starts()
    assert re.fullmatch(r"[1-9]\d*/[smhd]", str(stored))
    assert 0 <= (rate.per_second - stored.per_second) * 86_400 < 1
    assert Rate.parse(str(rate)) == rate


def test_a_rate_that_is_stored_much_lower_gets_a_warning():
    (warning,) = pitfalls(read(QUEUE % "{per_key: {rate_limit: 1/5h}}" + "\ndjango: site.settings"))
    assert re.search(r"queues.q.per_key.rate_limit: rounded down to 4/d.*write 4/d or 5/d", warning)


def test_only_a_whole_queue_may_start_less_than_one_task_a_day():
    assert Limit.of(read(QUEUE % "{rate_limit: 1/2d}").queues["q"]).interval_us == 2 * 86_400e6
    (problem,) = problems(QUEUE % "{per_key: {rate_limit: 1/2d}}")
    assert "must be at least 1/d for a key or kind" in problem


@pytest.mark.parametrize("limit", ["{%s}", "{per_key: {%s}}", "{per_kind: {k: {%s}}}"])
def test_a_point_that_may_separate_thousands_is_an_error(limit: str) -> None:
    (problem,) = problems(QUEUE % (limit % "rate_limit: 2.500 per hour"))
    assert problem.endswith(
        "rate_limit: the point in 2.500 per hour may separate thousands; write 2500/h or 2.5/h"
    )
