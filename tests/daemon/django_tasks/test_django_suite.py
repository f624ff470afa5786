"""Django's own tests of its task backends, from its sources."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.apps.django_suite import copy_suite
from tests.support.daemons.daemon import Daemon
from tests.support.waiting import LONG_S

IMMEDIATE, DUMMY, TASKS = (
    "test_immediate_backend.ImmediateBackendTestCase.test_",
    "test_dummy_backend.DummyBackendTestCase.test_",
    "test_tasks.TaskTestCase.test_",
)
IN_ONE_PROCESS = {
    f"{IMMEDIATE}catches_exception": "reads in its own log how the task ended",
    f"{IMMEDIATE}complex_exception": "the same",
    f"{IMMEDIATE}complex_return_value": "the same",
    f"{IMMEDIATE}enqueue_logs": "the same",
    f"{IMMEDIATE}failed_logs": "the same",
    f"{TASKS}task_error_invalid_exception": "the same",
    f"{TASKS}task_error_unknown_module": "the same",
    f"{IMMEDIATE}throws_keyboard_interrupt": "expects the exception where the task was enqueued",
    f"{IMMEDIATE}cannot_get_result": "expects that other processes cannot read results",
    f"{IMMEDIATE}cannot_refresh_result": "the same",
    f"{IMMEDIATE}cannot_pass_run_after": "expects that tasks cannot be deferred",
    f"{DUMMY}refresh_result": "changes a result in memory, and reads it again",
    f"{DUMMY}refresh_result_async": "the same",
}
"""The tests that only a backend can pass which runs tasks where they are enqueued, or not at all, and why."""
BEFORE_THE_COMMIT = {
    f"test_{name.lower()}_backend.{name}BackendTransactionTestCase"
    ".test_doesnt_wait_until_transaction_commit_by_default"
    for name in ("Immediate", "Dummy")
}
"""The tests that expect a task not to join the open transaction."""


@pytest.mark.slow
@pytest.mark.django_sources
def test_djangos_tests_of_its_backends_pass_but_for_those_that_ask_for_one_process(
    daemon: Callable[..., Daemon],
) -> None:
    one = daemon(handlers="", config={"django": "suite_settings", "handlers": {}})
    copy_suite(Path(os.environ["DJANGO_SOURCES"]), one.directory)
    text = one.config_path.read_text()
    (one.directory / "without_daemon.yaml").write_text(text.replace(one.namespace, f"{one.namespace}x"))
    one.start()
    ended = subprocess.run(
        [sys.executable, "-c", "from tests.support.apps.django_suite import run_suite; run_suite()"],
        env={**one.environment, "DJANGO_SETTINGS_MODULE": "suite_settings"},
        cwd=one.directory,
        capture_output=True,
        text=True,
        timeout=LONG_S,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    found = json.loads(ended.stdout.splitlines()[-1])
    assert found["run"] > 50
    expected = IN_ONE_PROCESS.keys() | BEFORE_THE_COMMIT
    others = {name: problem for name, problem in found["failed"].items() if name not in expected}
    assert others == {}
    assert found["failed"].keys() == expected
