"""Schedules that are valid, but do not do what their author expects."""

import sys
from types import SimpleNamespace

import pytest

from chronosd.config.load import load as load_config
from chronosd.config.schema import ScheduleConfig
from chronosd.handlers.loading.load import load
from chronosd.handlers.schedules import schedule_warnings
from tests.support.apps.application import own_application as own_application
from tests.support.apps.application import write_files

APPLICATION = """
    from chronosd import handler

    @handler
    def digest(user: int): ...

    def subscribe(user):
        digest.schedule(f"digest:{user}", every="1h", args={"user": user})

    def setup():
        subscribe(1)

    def factory():
        @handler("local", every="1h")
        def local(): ...
        local.schedule("more", every="2h")

    subscribe(2)
"""


@pytest.mark.parametrize(
    ("cron", "django_zone", "warning"),
    [
        ("0 19 */3 * *", "UTC", "*/3 matches day of month 31 and then begins again at 1"),
        ("0 */5 * * *", "UTC", "or write 0-23/5"),
        ("2/7 * * * *", "UTC", "or write 2-59/7"),
        ("0 0 1 */5 *", "UTC", "month 11 and then"),
        ("0 0 * * */2", "UTC", "day of week 6 and then"),
        ("5/15 */6 1-31/3 */4 *", "UTC", None),
        ("@every 3d from 2027-01-01T19:00", "Europe/Moscow", "set timezone to Europe/Moscow"),
        ("@every 3d from 2027-01-01T19:00Z", "Europe/Moscow", None),
        ("@every 30m from 2027-01-01T19:05", "Europe/Moscow", None),
        ("0 9 8-14 */3 fri", "UTC", 'write "0 9 * */3 fri#2" for the second'),
        ("0 9 1-31/2 * mon", "UTC", "both day fields are restricted"),
        ("0 9 L * 1-5", "UTC", "both day fields are restricted"),
        ("0 9 ? * tue#1", "Etc/UTC", None),
        ("@daily", "Europe/London", "set timezone to Europe/London"),
        ("@hourly", "Asia/Kolkata", "set timezone to Asia/Kolkata"),
        ("*/15 * * * *", "Asia/Kolkata", None),
        ("TZ=UTC @daily", "Europe/Moscow", None),
        ("@every 24h", "Europe/Moscow", None),
        ("@daily", None, None),
    ],
)
def test_only_times_that_may_surprise_get_a_warning(monkeypatch, cron, django_zone, warning):
    settings = SimpleNamespace(configured=True, TIME_ZONE=django_zone)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    found = [text for _, text in schedule_warnings(ScheduleConfig(kind="k", cron=cron))]
    assert len(found) == bool(warning)
    assert all(warning in text for text in found)


def test_a_declaration_in_a_view_gets_one_warning(tmp_path, own_application, caplog):
    file = "{queues: default, handlers: digests, setup: 'digests:setup'}"
    write_files(tmp_path, {"digests.py": APPLICATION, "chronos.yaml": file})
    assert len(load(load_config(tmp_path / "chronos.yaml")).schedules) == 2
    sys.modules["digests"].factory()
    assert caplog.messages == []
    for user in (3, 4):
        sys.modules["digests"].subscribe(user)
    (warning,) = caplog.messages
    assert "digests.py:8 " in warning
    assert "client.schedule(" in warning
