"""A user who cannot write to the project's folder, as in most container images."""

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from chronosd import Client
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.processes import OBEYING
from tests.support.waiting import LONG_S, wait_until

CHRONOSD = [*OBEYING, sys.executable, "-m", "chronosd"]
MakeProject = Callable[..., Daemon]


@pytest.fixture
def project(daemon: MakeDaemon, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MakeProject]:
    folders: list[Path] = []

    def make(runtime: str | None = None, **config: Any) -> Daemon:
        temporary = str(tmp_path_factory.mktemp("tmp"))
        env = {"RUNTIME_DIRECTORY": runtime, "XDG_RUNTIME_DIR": None, "TMPDIR": temporary}
        one = daemon(env=env, config=config)
        one.ledger.path.touch()
        one.directory.chmod(0o555)
        folders.append(one.directory)
        return one

    yield make
    for folder in folders:
        folder.chmod(0o755)


def run(one: Daemon, *words: str, **env: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*CHRONOSD, *words],
        cwd=one.directory,
        env=one.environment | env,
        capture_output=True,
        text=True,
        timeout=LONG_S,
    )


@pytest.mark.slow
def test_the_daemon_starts_and_commands_find_it(project: MakeProject, client: Client) -> None:
    one = project()
    assert "would not start" not in run(one, "check").stderr
    client.enqueue("count")
    with subprocess.Popen([*CHRONOSD, "run"], cwd=one.directory, env=one.environment) as process:
        try:
            wait_until(lambda: one.ledger.ends() or process.poll() is not None)
            assert json.loads(run(one, "status", "--json").stdout)["pid"] == process.pid
            assert "already running" in run(one, "run").stderr
        finally:
            process.terminate()
    assert process.returncode == 0
    assert not (one.directory / ".chronosd").exists()


@contextmanager
def running(one: Daemon, **env: str) -> Iterator[int]:
    """Runs the daemon with further variables; yields its pid."""
    with subprocess.Popen([*CHRONOSD, "run"], cwd=one.directory, env=one.environment | env) as process:
        try:
            wait_until(lambda: list(Path(env["TMPDIR"]).glob("*/control.sock")), what="the socket")
            yield process.pid
        finally:
            process.terminate()


@pytest.mark.parametrize("private", ["", "systemd-private-1-app.service-2/tmp"])
def test_a_user_who_can_write_to_the_project_finds_the_daemon(project: MakeProject, private: str) -> None:
    """As root does, also in the directory that systemd mounts on /tmp for ``PrivateTmp``."""
    one = project()
    temporary = Path(one.environment["TMPDIR"], private)
    temporary.mkdir(parents=True, exist_ok=True)
    with running(one, TMPDIR=str(temporary)) as pid:
        one.directory.chmod(0o755)
        assert json.loads(run(one, "status", "--json").stdout)["pid"] == pid
        assert json.loads(run(one, "doctor", "--json").stdout)["daemon"]["pid"] == pid


def test_a_login_session_finds_a_daemon_that_was_started_outside_one(
    daemon: MakeDaemon, tmp_path: Path
) -> None:
    one = daemon(env={"RUNTIME_DIRECTORY": None}).start()
    status = run(one, "status", "--json", XDG_RUNTIME_DIR=str(tmp_path))
    assert json.loads(status.stdout)["pid"] == one.pid


def test_a_user_who_cannot_see_a_private_tmp_is_told_the_remedy(project: MakeProject, tmp_path: Path) -> None:
    one = project()
    (private := Path(one.environment["TMPDIR"], "systemd-private-1-app.service-2")).mkdir(0)
    try:
        assert "RuntimeDirectory=chronosd" in run(one, "status").stderr
        with running(one, TMPDIR=str(tmp_path)):
            wait_until(lambda: "RuntimeDirectory=chronosd" in run(one, "doctor").stdout, what="the warning")
    finally:
        private.rmdir()


@pytest.mark.root
def test_the_socket_of_another_user_is_named_with_the_remedy_but_not_trusted(project: MakeProject) -> None:
    one = project()
    temporary = Path(one.environment["TMPDIR"])
    with running(one, TMPDIR=str(temporary)):
        (runtime,) = temporary.iterdir()
        runtime.chmod(0o770)  # a daemon that is locked out moves its socket to a trusted place
        os.chown(runtime, 65534, -1)
        try:
            status, doctor = one.run_command("status"), one.run_command("doctor")
        finally:
            os.chown(runtime, 0, -1)
    assert status.returncode == 1
    for text in (status.stderr, doctor.stdout):
        assert f"may be running in {runtime}" in text
        assert "RuntimeDirectory=chronosd" in text


def test_a_worker_in_process_starts(project: MakeProject) -> None:
    done = run(project(), "run", "--in-process", "--burst")
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"redis": "embedded://"}, "embedded:///absolute/directory"),
        ({"runtime": "run"}, "set $RUNTIME_DIRECTORY"),
        ({"control_socket": "control.sock"}, "set control_socket"),
    ],
)
def test_check_and_run_name_the_remedy_for_a_directory_that_has_no_substitute(
    settings: dict[str, str], remedy: str, project: MakeProject
) -> None:
    one = project(**settings)
    assert remedy in run(one, "check").stderr
    started = run(one, "run", "--burst")
    assert started.returncode != 0
    assert remedy in started.stderr
