"""A second ``@handler`` on a function does not silently replace the first."""

import pytest

from chronosd import InvalidTask, handler
from chronosd.handlers.kind import declared
from tests.support.apps.application import forget_declarations  # noqa: F401 - a fixture


def report() -> None: ...


@pytest.mark.parametrize("kind", [None, "report"])
def test_two_decorators_for_one_kind_are_an_error_that_names_schedule(kind):
    first = handler(kind, cron="0 3 * * *", max_retry=0)(report)
    with pytest.raises(InvalidTask, match=r"has @handler twice .* report\.schedule\(\)"):
        handler(kind, cron="0 15 * * *")(first)


def test_a_second_kind_leaves_the_first_its_schedule_and_options():
    handler("evening", cron="0 20 * * *")(handler("morning", cron="0 8 * * *", max_retry=0)(report))
    assert [len(declared(kind).schedules) for kind in ("morning", "evening")] == [1, 1]
    assert [declared(kind).kind.max_retry for kind in ("morning", "evening")] == [0, None]
