"""A user who cannot write to the project's folder, as in most container images."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from chronosd import Client
from tests.support.daemon import Daemon, MakeDaemon
from tests.support.waiting import LONG_S, wait_until

# without this capability, root obeys the permissions of its own files
OBEYING = ["setpriv", "--inh-caps=-all", "--bounding-set=-dac_override"] if os.geteuid() == 0 else []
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


def run(one: Daemon, *words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [*CHRONOSD, *words],
        cwd=one.directory,
        env=one.environment,
        capture_output=True,
        text=True,
        timeout=LONG_S,
    )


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
