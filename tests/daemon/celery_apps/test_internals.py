"""A release of kombu that has renamed a private name."""

import shutil
from importlib.metadata import distribution

import pytest

from tests.support.waiting import wait_until


@pytest.mark.slow
def test_check_and_the_start_warn_of_a_missing_name_and_tasks_still_run(project):
    daemon = project(workers=1)
    copy = shutil.copytree(distribution("kombu").locate_file("kombu"), daemon.directory / "kombu")
    module = copy / "message.py"
    module.write_text(module.read_text().replace("_decoded_cache", "_decoded"))

    (warning,) = [text for text in daemon.check_warnings() if "is missing" in text]
    assert "kombu.message.Message._decoded_cache is missing, but chronosd uses it for `inspect`" in warning
    daemon.start()
    wait_until(lambda: any(warning in line["warning"] for line in daemon.log_records("adapter warning")))
    assert daemon.script("found = outcome(add.delay(1, 2))") == ["SUCCESS", 3]
