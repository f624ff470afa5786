"""The fixture ``chronosd_worker``, in the test suites of applications."""

import pytest

from tests.support.apps.application import run_pytest
from tests.support.apps.django_testing import DJANGO

pytestmark = pytest.mark.integration

TASKS = """
    from chronosd import current_task, handler

    @handler(queue="math", retention="1h")
    def second_attempt():
        assert current_task().attempt == 2
        return "done"
"""
TESTS = """
    import pytest
    from tasks import second_attempt

    @pytest.mark.parametrize("repeat", range(2))
    def test_retry(chronosd_worker, chronosd_recorder, repeat):
        task = second_attempt.using(task_id="only-once").enqueue()
        chronosd_worker.wait_idle(60)
        assert (task.result(timeout=1), chronosd_recorder.enqueued) == ("done", [])

    def test_the_recorder_is_back(chronosd_recorder):
        second_attempt.enqueue()
        assert len(chronosd_recorder.enqueued) == 1
"""
DJANGO_TESTS = """
    import pytest
    from django.db import transaction
    from django.test import TestCase, TransactionTestCase
    from shop.models import Order
    from shop.tasks import order_twice

    class Committing(TransactionTestCase):
        @pytest.fixture(autouse=True)
        def worker(self, chronosd_worker):
            self.chronosd = chronosd_worker

        def test_orders(self):
            with transaction.atomic():
                order_twice.using(transaction="default").enqueue()  # through the outbox
            self.chronosd.wait_idle(60)
            assert Order.objects.count() == 2

    @pytest.mark.usefixtures("chronosd_worker")
    class InTransaction(TestCase):
        def test_nothing(self): ...
"""
DJANGO_CONFTEST = """
    import os, django
    from django.test.utils import setup_databases

    os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
    django.setup()
    setup_databases(verbosity=0, interactive=False)
"""


def test_each_test_has_an_empty_server_whatever_the_file_names(tmp_path):
    config = f"redis: unix://{tmp_path}/production\nqueues: [math]\nhandlers: [tasks]\nretry: {{base: 10ms}}"
    files = {"chronos.yaml": config, "tasks.py": TASKS, "test_app.py": TESTS}
    output = run_pytest(tmp_path, files | {"pytest.ini": "[pytest]\nusefixtures = chronosd_recorder"})
    assert "3 passed in" in output, output


def test_without_a_file_it_runs_the_imported_functions(tmp_path):
    tests = """
        def test_nothing_is_imported(chronosd_worker):
            pass

        def test_import():
            import tasks

        def test_task(chronosd_worker):
            from tasks import seven
            assert seven.enqueue().result(timeout=60) == 7
    """
    tasks = "from chronosd import handler\n@handler(queue='math', retention='1h')\ndef seven(): return 7"
    output = run_pytest(tmp_path, {"tasks.py": tasks, "test_app.py": tests})
    assert "2 passed, 1 error" in output, output
    assert "chronosd_worker: no handlers found; create chronos.yaml, or import a @handler function" in output


def test_django_tasks_use_the_test_database_and_a_test_in_a_transaction_is_rejected(tmp_path):
    settings = DJANGO["settings.py"].replace('["shop"]', '["shop", "chronosd.contrib.django"]')
    files = {"settings.py": settings, "conftest.py": DJANGO_CONFTEST, "test_app.py": DJANGO_TESTS}
    output = run_pytest(tmp_path, DJANGO | files)
    assert "1 passed, 1 error" in output, output
    assert "chronosd_worker: the test runs in a database transaction" in output


def test_pytest_rewrites_the_tests_but_no_module_that_a_workers_thread_imports(tmp_path):
    # Two threads that rewrote modules at once got "SystemError: AST constructor recursion depth mismatch".
    conftest = """
        import pytest

        pytest.register_assert_rewrite("chronosd")  # as pytest does, unless the installation is editable
        import tasks
    """
    tests = """
        import sys

        def test_loaders(chronosd_worker):
            rewritten = {
                name
                for name, module in sys.modules.copy().items()
                if name.startswith("chronosd.") and module.__spec__.loader is __spec__.loader
            }
            assert type(__spec__.loader).__name__ == "AssertionRewritingHook"
            with_the_plugin = {"chronosd.snapshot", "chronosd.contrib", "chronosd.contrib.pytest_plugin"}
            assert rewritten <= with_the_plugin
    """
    output = run_pytest(tmp_path, {"conftest.py": conftest, "tasks.py": TASKS, "test_app.py": tests})
    assert "1 passed" in output, output
