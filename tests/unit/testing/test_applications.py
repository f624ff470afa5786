"""The test suites of applications: with the fixtures of the pytest plugin, with Django and with Flask."""

import re

import pytest

from tests.support.apps.application import run_pytest, run_python, write_files
from tests.support.apps.django_testing import DJANGO
from tests.support.manual.documents import blocks

pytestmark = pytest.mark.integration

TASKS = """
    from chronosd import handler

    @handler
    def divide(by: int):
        return 1 / by
"""
SUITE = """
    import unittest
    import pytest
    from chronosd import Client, InvalidTask, connect, default_client
    from tasks import divide

    @pytest.fixture(scope="session", autouse=True)
    def data():
        divide.enqueue(9)

    class Unittest(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            divide.enqueue(8)

        def test_arguments_are_checked_without_naming_the_fixture(self):
            with self.assertRaises(InvalidTask):
                divide.using(delay=1).enqueue("1")

    @pytest.mark.parametrize("by", [0, 1])
    def test_each_test_has_only_its_own_tasks(chronosd_recorder, by):
        divide.enqueue(by)
        assert [task.args for task in chronosd_recorder.enqueued] == [{"by": by}]

    def test_inline_raises(chronosd_inline, chronosd_recorder):
        with pytest.raises(ZeroDivisionError):
            divide.enqueue(0)

    def test_the_application_connects_its_own_client():
        connect(Client("unix:///nonexistent/redis.sock"))
"""


@pytest.mark.parametrize(
    "config", [{}, {"chronos.yaml": "redis: ${NOT_SET}\nqueues: default\nhandlers: tasks"}]
)
def test_one_line_makes_a_whole_suite_record_its_tasks(tmp_path, config):
    files = {"pytest.ini": "".join(blocks("testing", "ini")), "tasks.py": TASKS, "test_suite.py": SUITE}
    output = run_pytest(tmp_path, files | config)
    assert "5 passed" in output, output
    assert "has replaced the recording client" in output


def test_a_fixture_that_one_test_names_ends_with_that_test(tmp_path):
    suite = """
        import pytest
        from chronosd import ConfigError, default_client

        def test_records(chronosd_recorder):
            assert default_client() is chronosd_recorder

        def test_has_no_client():
            with pytest.raises(ConfigError):
                default_client()
    """
    assert "2 passed" in run_pytest(tmp_path, {"pytest.ini": "", "test_suite.py": suite})


@pytest.mark.frameworks
def test_the_task_of_the_flask_page_runs_outside_a_view(tmp_path):
    files = {"chronos.yaml": "".join(blocks("flask", "yaml")), "pytest.ini": ""}
    for block in blocks("flask", "python"):
        if named := re.match(r"# (shop/\S+\.py)\n", block):
            files[named[1]] = files.get(named[1], "") + block
    files["test_shop.py"] = """
        from shop.tasks import build_report

        def test_report(chronosd_inline):
            assert build_report.enqueue([]).result() == "0.00 EUR"
    """
    output = run_pytest(tmp_path, files)
    assert "1 passed" in output, output


@pytest.mark.frameworks
def test_a_task_has_its_own_copy_of_a_flask_context_that_a_module_has_pushed(tmp_path):
    tasks = """
        from chronosd import handler
        from flask import Flask, g, has_request_context

        app = Flask(__name__)
        app.app_context().push()

        @handler(retention="1h")
        def count():
            g.calls = g.get("calls", 0) + 1
            return [g.calls, has_request_context()]
    """
    suite = """
        from tasks import app, count

        def test_count(chronosd_inline):
            with app.test_request_context():
                assert [count.enqueue().result() for _ in range(2)] == [[1, False]] * 2
    """
    files = {"pytest.ini": "", "chronos.yaml": "queues: default\nhandlers: tasks"}
    output = run_pytest(tmp_path, files | {"tasks.py": tasks, "test_suite.py": suite})
    assert "1 passed" in output, output


def test_tasks_run_in_the_transaction_of_a_django_test(tmp_path):
    write_files(tmp_path, DJANGO)
    output = run_python(tmp_path, "-m", "django", "test", "--settings=settings")
    assert re.search(r"Ran 4 tests .*\n\nOK\n", output), output


SERVICE = """
    from datetime import timedelta
    from chronosd import current_task, handler

    answers, mails, reports = [], [], []

    @handler(retention="1d")
    def deliver(hook_id: int) -> str:
        if answers.pop(0) != 200:
            raise ConnectionError
        return "delivered"

    @handler(retention="1d")
    async def approve(order_id: int) -> str:
        task = current_task()
        for mail in ("reminder", "escalation"):
            if await task.wait_for(f"before {mail}", signal="approval", timeout="2d"):
                return "approved"
            await task.step(mail, mails.append, mail)
        return "approved" if await task.wait_for("last", signal="approval", timeout=None) else "refused"

    @handler("nightly", cron="30 0 * * *", timezone="Europe/Berlin")
    def nightly() -> None:
        reports.append(current_task().scheduled_at.date() - timedelta(days=1))
"""
THROUGH_TIME = """
    from datetime import UTC, date, datetime
    import pytest
    from service import answers, approve, deliver, mails, reports

    def test_webhook(chronosd_clock):
        answers[:] = [500, 500, 500, 200]
        task = deliver.enqueue(7)
        chronosd_clock.advance("1h")
        assert task.result() == "delivered"

    def test_approval(chronosd_clock, chronosd_inline):
        task = approve.enqueue(7)
        chronosd_clock.advance("2d")
        assert mails == ["reminder"]
        chronosd_clock.advance("2d")
        assert mails == ["reminder", "escalation"]
        chronosd_inline.signal(task.id, "approval", True)
        assert task.result() == "approved"

    def test_nightly_across_the_start_of_daylight_saving(chronosd_clock):
        chronosd_clock.set(datetime(2027, 3, 26, 12, tzinfo=UTC))
        chronosd_clock.advance("3d", schedules=["nightly"])
        assert reports == [date(2027, 3, 26), date(2027, 3, 27), date(2027, 3, 28)]

    @pytest.mark.time_machine(datetime(2020, 2, 2, tzinfo=UTC))
    def test_a_marker_sets_the_start(chronosd_clock):
        chronosd_clock.advance("1d")
        assert datetime.now(UTC) == datetime(2020, 2, 3, tzinfo=UTC)
"""


def test_a_service_is_tested_through_time(tmp_path):
    files = {"pytest.ini": "", "chronos.yaml": "queues: default\nhandlers: service"}
    output = run_pytest(tmp_path, files | {"service.py": SERVICE, "test_service.py": THROUGH_TIME})
    assert "4 passed" in output, output
