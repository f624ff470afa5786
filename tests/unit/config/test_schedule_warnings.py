"""Schedules that are valid, but do not do what their author expects."""

import asyncio
import re
import sys
from types import SimpleNamespace

import pytest
from starlette.applications import Starlette
from starlette.routing import Route

from chronosd.config.load import load as load_config
from chronosd.config.schedule_times import time_problem, time_warnings
from chronosd.config.schema import ScheduleConfig
from chronosd.errors import ConfigError, InvalidTask
from chronosd.handlers.loading.load import load
from chronosd.testing import run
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
        ("0 10 1-7 * 1", "UTC", 'write "0 10 * * 1#1" for the first'),
        ("*/90 * * * *", "UTC", "write `every: 90min`"),
        ("*/90 9-17 * * *", "UTC", "list the times"),
        ("0 0-23 * * *", "Europe/Moscow", None),
        ("0 */48 * * *", "UTC", "write `every: 48h`"),
        ("0 0 * * 0-6/14", "UTC", "write `every: 14d`"),
        ("*/60 */24 * * *", "UTC", None),
        ("TZ=America/New_York */30 2 * 3 sun#2", "UTC", "never fires"),
        ("TZ=America/New_York 30 2 * 3 sun#2", "UTC", None),
        ("0 9 ? * tue#1", "Etc/UTC", None),
        ("@daily", "Europe/London", "set timezone to Europe/London"),
        ("@hourly", "Asia/Kolkata", "set timezone to Asia/Kolkata"),
        ("*/15 * * * *", "Asia/Kolkata", None),
        ("TZ=UTC @daily", "Europe/Moscow", None),
        ("@every 24h", "Europe/Moscow", None),
        ("@daily", None, None),
    ],
)
def test_only_times_that_may_surprise_are_refused_or_get_a_warning(monkeypatch, cron, django_zone, warning):
    settings = SimpleNamespace(configured=True, TIME_ZONE=django_zone)
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=settings))
    config = ScheduleConfig(kind="k", cron=cron)
    problem = time_problem(config.rule)
    found = [problem] if problem else [text for _, text in time_warnings(config)]
    assert bool(problem) == bool(warning and not re.search("and then|or write", warning))
    assert len(found) == bool(warning)
    assert all(warning in text for text in found)


@pytest.fixture
def digests(tmp_path, own_application):
    file = "{queues: default, handlers: digests, setup: 'digests:setup'}"
    write_files(tmp_path, {"digests.py": APPLICATION, "chronos.yaml": file})
    assert len(load(load_config(tmp_path / "chronos.yaml")).schedules) == 2
    return sys.modules["digests"]


def test_a_declaration_in_a_factory_or_script_gets_one_warning(digests, caplog):
    digests.factory()
    assert caplog.messages == []
    for user in (3, 4):
        digests.subscribe(user)
    (warning,) = caplog.messages
    assert "digests.py:8 " in warning


def test_a_declaration_in_a_task_is_refused(digests):
    assert "no effect in a view or a task" in run(lambda task: digests.subscribe(3)).error
    assert len(digests.digest.declaration.schedules) == 2


def test_a_declaration_in_a_view_is_refused(digests):
    async def view(request):
        digests.subscribe(3)

    app = Starlette(routes=[Route("/", view)])
    request = {"type": "http", "method": "GET", "path": "/", "headers": []}
    with pytest.raises(InvalidTask, match=r"in a view.*client\.schedule\("):
        asyncio.run(app(request, asyncio.Queue().get, asyncio.Queue().put))


def test_a_web_server_can_import_times_that_a_daemon_refuses(tmp_path, own_application, monkeypatch):
    source = "from chronosd import handler\n@handler(cron='0 10 1-7 * 1')\ndef report(): ..."
    write_files(tmp_path, {"reports.py": source, "chronos.yaml": "{queues: default, handlers: reports}"})
    monkeypatch.syspath_prepend(tmp_path)
    assert __import__("reports").report.kind.name == "reports.report"
    with pytest.raises(ConfigError, match=r"schedule reports\.report: both day fields"):
        load(load_config(tmp_path / "chronos.yaml"))


@pytest.mark.parametrize("args", ["{user: abc}", "{}"])
def test_arguments_in_the_file_that_do_not_fit_are_refused(tmp_path, own_application, args):
    schedule = f"{{s: {{kind: digests.digest, every: 1d, args: {args}}}}}"
    file = f"{{queues: default, handlers: digests, schedules: {schedule}}}"
    write_files(tmp_path, {"digests.py": APPLICATION, "chronos.yaml": file})
    with pytest.raises(ConfigError, match=r"schedules\.s\.args: .*user"):
        load(load_config(tmp_path / "chronos.yaml"))


def test_arguments_that_may_fit_later_do_not_stop_the_workers(tmp_path, own_application):
    source = "import chronosd, pydantic\n@chronosd.handler('k')\ndef read(path: pydantic.FilePath): ..."
    file = "{queues: default, handlers: reader, schedules: {s: {kind: k, every: 1d, args: {path: in.csv}}}}"
    write_files(tmp_path, {"reader.py": source, "chronos.yaml": file})
    (warning,) = load(load_config(tmp_path / "chronos.yaml")).warnings
    assert "schedules.s.args: " in warning
