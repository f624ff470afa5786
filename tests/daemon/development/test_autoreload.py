"""``chronosd run --reload``."""

import os
import signal
import sys

import pytest

from tests.needs import with_inotify_limit
from tests.support.processes import OBEYING
from tests.support.waiting import LONG_S, wait_until

CONFIG = {"handlers": {"version": "handlers:version"}, "pythonpath": ["."]}
VERSION = "def version(task): return {}\n"


def version(client):
    return client.result(client.enqueue("version", retention="1h"), timeout=LONG_S)


def wait_for_version(client, expected):
    wait_until(lambda: version(client) == expected, what=f"version {expected}")


def wait_for_log(one, text):
    wait_until(lambda: text in one.log_text(), what=text)


def test_edits_take_effect_and_a_syntax_error_keeps_the_old_workers(daemon, client):
    env = {"PYTHONDONTWRITEBYTECODE": None}
    one = daemon(config=CONFIG, handlers=VERSION.format(1), args=["--reload"], env=env).start()
    assert version(client) == 1

    # saved as editors do; with the same size and time, so that the cached bytecode looks valid
    module, saved = one.directory / "handlers.py", one.directory / "handlers.new"
    saved.write_text(VERSION.format(2))
    os.utime(saved, (module.stat().st_mtime,) * 2)
    saved.replace(module)
    wait_for_version(client, 2)

    one.write_handlers("def version(task:\n")
    wait_for_log(one, "SyntaxError")
    wait_for_version(client, 2)
    assert one.stop(signal.SIGINT) == 0


def test_a_daemon_that_could_not_start_is_started_by_the_edit_that_repairs_it(daemon, client, tmp_path):
    one = daemon(config={**CONFIG, "workers": "many"}, args=["--reload"]).start(wait=False)
    wait_for_log(one, "ended with exit code 78; it starts again after the next edit")
    module = tmp_path / "elsewhere" / "handlers.py"
    module.parent.mkdir()
    module.write_text(VERSION.format(1))
    one.write_config({**CONFIG, "pythonpath": [str(module.parent)]})
    assert version(client) == 1

    module.write_text(VERSION.format(22))  # the new pythonpath is watched
    wait_for_version(client, 22)
    assert one.run_command("stop").returncode == 0
    assert one.wait() == 0


def test_a_further_directory_is_watched_and_a_stop_reports_the_failed_start(daemon, tmp_path):
    (library := tmp_path / "library").mkdir()
    one = daemon(config={"workers": "many"} | CONFIG, args=["--reload", "--reload-dir", str(library)])
    one.start(wait=False)
    wait_for_log(one, "exit code 78")
    (library / "notes.txt").touch()
    (tmp_path / "new").touch()
    (tmp_path / "new").replace(library / "prices.py")
    wait_until(lambda: one.log_text().count("exit code 78") > 1)
    assert "prices.py changed" in one.log_text()
    assert one.stop() != 0
    assert "notes.txt" not in one.log_text()


def test_a_missing_file_is_reported_at_once(daemon):
    assert daemon().run_command("run", "--reload", "-c", "missing.yaml").returncode == 78


def watcher(daemon, prefix, folders):
    """Watches a project with a module in each folder. Its daemon cannot start, which makes edits cheap."""
    one = daemon(config={"workers": "many"} | CONFIG, args=["--reload"])
    modules = [one.directory / folder / "module.py" for folder in folders]
    for module in modules:
        module.parent.mkdir()
        module.touch()
    return one, modules, lambda: one.start(wait=False, launcher=[*prefix, sys.executable, "-m", "chronosd"])


def assert_noticed(one, modules):
    for module in modules:
        module.write_text("edited = True\n")
        wait_for_log(one, f"{module.relative_to(one.directory)} changed")


def test_an_unreadable_folder_hides_no_edit(daemon):
    one, modules, start = watcher(daemon, OBEYING, ["first", "second"])
    # Each folder has one, so the system's order does not matter.
    unreadable = [module.with_name("pgdata") for module in modules]
    for folder in unreadable:
        folder.mkdir(0)
    try:
        start()
        wait_for_log(one, "exit code 78")
        assert_noticed(one, modules)
        assert "polling for edits" in one.log_text()
    finally:
        for folder in unreadable:
            folder.rmdir()


@pytest.mark.userns
@pytest.mark.parametrize(("name", "limit"), [("watches", 1), ("instances", 0)])
def test_an_exhausted_inotify_limit_hides_no_edit(daemon, name, limit):
    one, modules, start = watcher(daemon, with_inotify_limit(name, limit), ["app"])
    start()
    wait_for_log(one, "exit code 78")
    assert_noticed(one, modules)
    assert "polling for edits" in one.log_text()


@pytest.mark.userns
def test_a_limit_that_new_folders_exhaust_hides_no_edit(daemon):
    one, _, start = watcher(daemon, with_inotify_limit("watches", 5), [])
    start()
    wait_for_log(one, "exit code 78")
    assert "polling for edits" not in one.log_text()
    for number in range(10):
        (one.directory / f"app{number}").mkdir()
    wait_for_log(one, "polling for edits")
    assert_noticed(one, [one.directory / "app9/module.py"])
