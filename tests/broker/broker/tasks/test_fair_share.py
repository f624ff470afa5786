"""How many tasks a fetch delivers to a worker that has siblings."""

import pytest

from chronosd.broker.tasks import consume


@pytest.mark.parametrize(
    ("ready", "siblings", "delivered", "is_withheld"),
    [
        (16, [], 16, False),
        (16, [0] * 7, 2, True),
        (1, [0, 0], 1, False),
        (0, [-5], 0, False),
        (5, [-5], 0, True),
        (9, [-5], 2, True),
        (10, [60, 0], 5, True),
        (10, [60, 10], 10, False),
        (200, [0, -3], 64, False),
    ],
)
def test_a_fetch_leaves_the_loads_level(bench, ready, siblings, delivered, is_withheld):
    bench.group()
    bench.add(*map(str, range(ready + 7)))
    bench.fetch("elsewhere", 7)
    found = bench.run(consume.fetch(bench.queue, "here", 64, siblings=siblings))
    assert (len(found.tasks), found.is_withheld) == (delivered, is_withheld)
