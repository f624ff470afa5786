"""``per_key`` and ``per_kind`` in chronos.yaml."""

from pathlib import Path

import pytest

from chronosd.broker.key_limits import KeyLimits
from chronosd.config.diff import difference
from chronosd.config.load import parse
from chronosd.errors import ConfigError


def read(queue):
    text = f"handlers: {{job: 'app:job'}}\nqueues:\n  q: {queue}\n"
    return parse(text, source="chronos.yaml", base=Path("/etc/chronosd"), env={})


@pytest.mark.parametrize(
    ("queue", "problem"),
    [
        (
            "{per_key: {ordered: true, max_in_flight: 2}}",
            "per_key.max_in_flight: cannot be combined with ordered",
        ),
        ("{per_key: {ordered: true}, per_kind: {job: {}}}", "per_kind: cannot be combined with per_key"),
        ("{per_kind: {job: {max_in_flight: 0}}}", "per_kind.job.max_in_flight: must be at least 1"),
        ("{per_kind: {job: {rate_limit: fast}}}", "per_kind.job.rate_limit: must be a rate"),
        ("{burst: 5, per_key: {rate_limit: 1/s}}", "burst: requires a rate_limit beside it"),
        ("{rate_limit: 1/s, per_key: {burst: 5}}", "per_key.burst: requires a rate_limit beside it"),
        ("{per_kind: {job: {burst: 5, rate_limit: null}}}", "per_kind.job.burst: requires a rate_limit"),
        ("{rate_limit: 1/s, burst: 0}", "burst: must be at least 1"),
        ("{per_key: {rate_limit: 1/s, burst: 1000000001}}", "per_key.burst: must be at most"),
        ("{per_kind: {job: 3}}", "per_kind.job: must be a mapping"),
        ("{per_kind: {job: {max_inflight: 3}}}", 'per_kind.job.max_inflight: .*did you mean "max_in_flight"'),
        ("{per_key: {orderd: true}}", 'per_key.orderd: .*did you mean "ordered"'),
    ],
)
def test_a_mistake_is_reported_at_its_key(queue, problem):
    with pytest.raises(ConfigError, match=rf"chronos.yaml:3:\d+: queues.q.{problem}"):
        read(queue)


@pytest.mark.parametrize(
    ("queue", "text"),
    [
        ("{per_key: {rate_limit: 6 per minute, ordered: no}}", '{"per_key":{"rate_limit":"6/m"}}'),
        ("{per_key: {rate_limit: 6/m, burst: 3}}", '{"per_key":{"burst":3,"rate_limit":"6/m"}}'),
        (
            "{per_key: {rate_limit: 150000/30d, ordered: true}}",
            '{"per_key":{"ordered":true,"rate_limit":"150000/30d","rate_limit":"5000/d"}}',
        ),
        (
            "{per_kind: {a: {rate_limit: 100/36h}, b: {rate_limit: 1000/1000d}}}",
            '{"per_kind":{"a":{"rate_limit":"132/2d","rate_limit":"66/d"},'
            '"b":{"rate_limit":"366/366d","rate_limit":"1/d"}}}',
        ),
        ("{per_kind: {b: {max_in_flight: 3}, a: {}}}", '{"per_kind":{"a":{},"b":{"max_in_flight":3}}}'),
    ],
)
def test_limits_are_stored_in_one_spelling_and_read_back(queue, text):
    limits = KeyLimits.of(read(queue).queues["q"])
    assert limits.text == text
    assert KeyLimits.parse(text) == limits


def test_sections_without_a_limit_are_no_limits():
    assert KeyLimits.of(read("{per_key: {ordered: false}, per_kind: {}}").queues["q"]) is None


def test_a_reload_names_each_changed_limit():
    old = read("{per_kind: {a: {max_in_flight: 1}, b: {}}}")
    new = read("{per_kind: {a: {max_in_flight: 2}, c: {rate_limit: 5/s, burst: 9}}}")
    assert difference(old, new).lines == (
        "queues.q.per_kind.a.max_in_flight: 1 to 2",
        "queues.q.per_kind.b: removed",
        "queues.q.per_kind.c: added (rate_limit 5/s, burst 9)",
    )
