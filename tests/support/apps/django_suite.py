"""Runs Django's own tests of its task backends against chronosd's backend.

Those tests are written for Django's `ImmediateBackend` and `DummyBackend`. This module replaces each with a
`TaskBackend` that behaves alike: one waits until a daemon has run the task, and the other has no daemon.
"""

import json
import time
from importlib import import_module
from pathlib import Path
from typing import Any

from chronosd.contrib.django.backend import Connection, TaskBackend, connect

SETTINGS = """
SECRET_KEY = "only for tests"
INSTALLED_APPS = ["tasks"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
USE_TZ = True
TASKS = {"default": {"BACKEND": "chronosd.contrib.django.TaskBackend", "QUEUES": []}}
"""


class ImmediateBackend(TaskBackend):
    """A backend whose ``enqueue`` waits for up to 30 seconds until a daemon has run the task."""

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        result = super().enqueue(task, args, kwargs)
        until = time.monotonic() + 30
        while not result.is_finished and time.monotonic() < until:
            time.sleep(0.01)
            result.refresh()
        return result


class DummyBackend(TaskBackend):
    """A backend whose tasks never run, because no daemon serves its configuration."""

    @property
    def connection(self) -> Connection:
        return connect(Path("without_daemon.yaml"))

    @property
    def results(self) -> list[Any]:
        """The results of the pending tasks, read from Redis instead of kept from `enqueue`."""
        inspector = self.connection.inspector
        pages = [inspector.list_tasks(queue, "pending") for queue in inspector.queue_names()]
        return [self.get_result(task.id) for page in pages for task in page.tasks]

    def clear(self) -> None:
        """Deletes the pending, scheduled and retry tasks of all queues."""
        inspector = self.connection.inspector
        for queue in inspector.queue_names():
            inspector.purge(queue)


def copy_suite(source: Path, folder: Path) -> None:
    """Copies ``tests/tasks`` of Django's sources, with our backends in place of Django's."""
    (folder / "tasks").mkdir()
    for file in (source / "tests" / "tasks").glob("*.py"):
        text = file.read_text()
        for name in ("dummy", "immediate"):
            text = text.replace(f"django.tasks.backends.{name}", __name__)
        (folder / "tasks" / file.name).write_text(text)
    (folder / "suite_settings.py").write_text(SETTINGS)


def run_suite() -> None:
    """Runs the tests in the current directory, and prints their number and their failures as JSON."""
    import django
    from django.test.runner import DiscoverRunner

    default_client: Any = import_module("chronosd.functions.default_client")
    django.setup()
    runner = DiscoverRunner(verbosity=0, interactive=False)
    runner.setup_test_environment()
    default_client.test_wants_server = True
    databases = runner.setup_databases()
    result = runner.run_suite(runner.build_suite(["tasks"]))
    runner.teardown_databases(databases)
    failed = {}
    for test, problem in result.failures + result.errors:
        case = getattr(test, "test_case", test)  # a subtest refers to its test case
        failed[case.id().removeprefix("tasks.")] = problem
    print(json.dumps({"run": result.testsRun, "failed": failed}))
