"""A task knows the occurrence for which its schedule has enqueued it."""

from datetime import UTC, datetime

import pytest

from chronosd import current_task, headers
from chronosd.testing import make_task, run

HASH = "#0123456789abcdef"
AT = 1_799_188_200  # 2027-01-05T22:30:00Z


@pytest.mark.parametrize(
    ("task_id", "expected"),
    [
        (f"report:build:CRON_TZ=Europe/Berlin 30 23 * * *{HASH}:{AT}", "2027-01-05T23:30:00+01:00"),
        (f"k:CRON_TZ=Asia/Tokyo 30 7 * * wed#1{HASH}:now:{AT}", "2027-01-06T07:30:00+09:00"),
        (
            f"a:b:CRON_TZ=Asia/Tokyo @every 24h0m0s from 2027-01-01T07:30:00{HASH}:{AT}",
            "2027-01-06T07:30:00+09:00",
        ),
        (f"k:@every 1m0s{HASH}:{AT}", "2027-01-05T22:30:00+00:00"),
        (f"digest:42#stored:{AT}", "2027-01-05T22:30:00+00:00"),
        (f"digest:42#stored:{AT}:child", None),
        (f"order:{AT}", None),
    ],
)
def test_the_id_tells_the_occurrence(task_id, expected):
    at = make_task(None, id=task_id).scheduled_at
    assert (at and at.isoformat()) == expected


def test_the_zone_of_a_stored_schedule_is_hidden_and_not_inherited():
    def handler(task):
        return [task.scheduled_at.isoformat(), dict(task.headers), dict(headers.current())]

    given = {"chronosd:timezone": "Asia/Tokyo", "tenant": "a"}
    outcome = run(handler, id=f"s#stored:{AT}", headers=given)
    assert outcome.result == b'["2027-01-06T07:30:00+09:00",{"tenant":"a"},{"tenant":"a"}]'


def test_a_test_can_give_the_occurrence():
    outcome = run(lambda task: current_task().scheduled_at.day, scheduled_at=datetime(2027, 3, 9, tzinfo=UTC))
    assert outcome.result == b"9"
