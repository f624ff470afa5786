"""The generator and the comparison of tests/daemon/workflows/test_random_handlers.py."""

import pytest

from tests.support.differential.comparison import Behaviour, blocking_behaviour, differences
from tests.support.differential.programs import generate


def test_a_program_does_the_same_however_its_branches_interleave(tmp_path):
    for program in map(generate, range(60)):
        first, second = (blocking_behaviour(program, tmp_path / f"{program.seed}.{run}") for run in "ab")
        assert not differences(first, second), program.source
        assert not any(name in first.end for name in ("NameError", "TypeError", "SyntaxError")), (
            program.source
        )


@pytest.mark.parametrize(
    ("actual", "difference"),
    [
        ("s1 g2.1/s4 g2.0/s3 g5.1/s6", None),
        ("g2.0/s3 s1 g2.1/s4 g5.1/s6", "g2.0/s3 came before s1"),
        ("s1 g2.0/s3 g5.1/s6 g2.1/s4", "g5.1/s6 came before g2.1/s4"),
        ("s1 s1 g2.0/s3 g2.1/s4", "missing: ['g5.1/s6'], extra: ['s1']"),
    ],
)
def test_only_concurrent_effects_may_change_places(actual, difference):
    expected = Behaviour(["s1", "g2.0/s3", "g2.1/s4", "g5.1/s6"], "returns []")
    assert differences(expected, Behaviour(actual.split(), "returns []")) == (
        [difference] if difference else []
    )
