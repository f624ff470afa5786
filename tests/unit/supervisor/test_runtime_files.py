"""When deleted files are restored, with the instants of the checks given."""

import shutil

import pytest

from chronosd.config import paths
from chronosd.config.load import load
from chronosd.supervisor.control.socket import Control
from chronosd.supervisor.processes.release import ReleaseWatcher
from chronosd.supervisor.processes.run_directory import RunDirectory, predecessors
from chronosd.supervisor.runtime_files import RuntimeFiles
from chronosd.supervisor.selector import Selector

pytestmark = pytest.mark.integration


@pytest.fixture
def runtime(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path / "run"))
    return tmp_path / "run"


@pytest.fixture
def check(tmp_path, runtime):
    (tmp_path / "chronos.yaml").write_text("queues: [default]\nhandlers: {a: 'app:a'}\n")
    config, selector = load(tmp_path / "chronos.yaml"), Selector()
    run_directory = RunDirectory.create(paths.runtime_dir(config))
    control = Control(paths.control_socket(config), lambda *_: None, selector)
    files = RuntimeFiles(config, run_directory, control, ReleaseWatcher(config), None)
    yield lambda now, at_once=False: files.check(config, now, at_once=at_once)
    control.close()
    run_directory.remove()
    selector.close()


def test_a_deletion_under_way_is_not_obstructed(check, runtime):
    socket = runtime / paths.CONTROL_SOCKET
    socket.unlink()
    for now in (10.0, 10.1, 10.2):
        check(now)
    assert not socket.exists()
    shutil.rmtree(runtime)
    check(11.0)
    assert socket.is_socket()


def test_a_reload_waits_for_no_second_check(check, runtime):
    check(10.0)
    shutil.rmtree(runtime)
    check(10.1, at_once=True)
    assert (runtime / paths.CONTROL_SOCKET).is_socket()


def test_a_copy_of_the_directory_in_its_place_is_not_left_to_look_like_a_killed_run(check, runtime, tmp_path):
    runtime.rename(tmp_path / "moved")
    shutil.copytree(tmp_path / "moved", runtime, ignore=shutil.ignore_patterns("*.sock"))
    check(10.0, at_once=True)
    assert predecessors(runtime) == []


def test_a_deletion_is_looked_for_once_a_second_and_confirmed_half_a_second_later(check, runtime):
    check(10.0)
    shutil.rmtree(runtime)
    for now in (10.5, 11.0):
        check(now)
    assert not runtime.exists()
    check(11.5)
    assert (runtime / paths.CONTROL_SOCKET).is_socket()
