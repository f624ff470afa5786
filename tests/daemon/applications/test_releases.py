"""Deployments that point a link `current` to each new release, and delete old releases."""

import os
import shutil
import signal

import pytest

from chronosd import Inspector
from tests.support.daemons.linked_releases import call, daemon_in, deploy
from tests.support.waiting import LONG_S, wait_until


def command(one, *words):
    done = one.run_command(*words, "--wait", "-c", str(one.config_path))
    assert done.returncode == 0, done.stderr + one.log_tail()


@pytest.mark.parametrize("way", ["option", "cd", "cd in a session", "systemd", "with earlier data"])
def test_a_reload_follows_the_link_and_the_data_outlasts_its_release(daemon, tmp_path, way):
    current, first = tmp_path / "current", deploy(tmp_path, 1)
    file = "current/VERSION" if way == "option" else "VERSION"
    if way == "option":
        one = daemon_in(daemon, tmp_path, "current/chronos.yaml")
    elif way == "systemd":
        one = daemon_in(daemon, current, current / "chronos.yaml", PWD=None)
    else:
        session = str(tmp_path) if way == "cd in a session" else None
        one = daemon_in(daemon, current, "chronos.yaml", XDG_RUNTIME_DIR=session)
    if way == "with earlier data":
        (first / ".chronosd").mkdir()
    one.start()
    wait_until((first / ".chronosd").is_symlink)
    assert call(first, "v1", file) == [1, 1, 1]
    second = deploy(tmp_path, 2)
    shutil.rmtree(first)
    command(one, "reload")
    wait_until((second / ".chronosd").exists)
    assert call(second, "v2", file) == [2, 2, 2]
    command(one, "stop")
    assert one.wait() == 0
    deploy(tmp_path, 3)
    shutil.rmtree(second)
    one.start()
    with Inspector.from_config(current / "chronos.yaml", timeout=LONG_S) as inspector:
        assert {task.kind for task in inspector.list_tasks("default", "completed").tasks} == {"v1", "v2"}
    assert one.stop() == 0


def test_workers_keep_their_release_until_a_restart_or_a_reload(daemon, tmp_path):
    current, socket = tmp_path / "current", "control_socket: control.sock\n"
    deploy(tmp_path, 1, socket)
    one = daemon_in(daemon, current, "chronos.yaml").start()
    second = deploy(tmp_path, 2, socket)
    assert call(current, "v") == [1, 1, 1]
    (worker,) = one.worker_pids()
    os.kill(worker, signal.SIGKILL)
    one.wait_workers(1, without=[worker])
    assert call(current, "v") == [1, 1, 1]
    wait_until((second / "control.sock").exists)
    command(one, "restart")
    one.wait_workers(1)
    assert call(current, "v") == [2, 2, 2]
    command(one, "reload")
    assert one.stop() == 0
