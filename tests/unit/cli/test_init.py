"""``chronosd init``: what it makes works as it is."""

import subprocess
import sys
from pathlib import Path

import pytest

from chronosd.cli.check_explanation import describe
from chronosd.cli.init import FILES
from chronosd.cli.main import main
from chronosd.config.load import load
from tests.support.daemons.daemon import ROOT


@pytest.mark.integration
def test_the_project_it_makes_has_no_problems(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["init", str(tmp_path / "new" / "hello")]) == 0
    assert f"cd {tmp_path / 'new' / 'hello'}" in capfd.readouterr().out
    monkeypatch.chdir(tmp_path / "new" / "hello")
    assert main(["check"]) == 0


def test_the_history_is_on_and_check_states_its_size(tmp_path: Path) -> None:
    assert main(["init", str(tmp_path)]) == 0
    path = tmp_path / "chronos.yaml"
    assert "`values: false`" in path.read_text()
    path.write_text(path.read_text().replace("  default: 1", "  default: 1\n  mail: 1"))
    assert dict(describe(load(path), {}))["history"].endswith("per queue, 16MiB for all 2 queues")


def test_the_console_is_on_where_it_is_installed_and_else_a_comment_says_what_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert main(["init", str(tmp_path / "with")]) == 0
    http = load(tmp_path / "with" / "chronos.yaml").http
    assert http is not None
    assert http.console
    monkeypatch.setattr("chronosd.ipc.shared_status._MODULES", ("jinja2", "not_installed"))
    assert main(["init", str(tmp_path / "without")]) == 0
    assert load(tmp_path / "without" / "chronos.yaml").http is None
    assert (
        "pip install jinja2 prometheus_client starlette uvicorn"
        in (tmp_path / "without" / "chronos.yaml").read_text()
    )


@pytest.mark.integration
def test_the_tests_it_makes_pass(tmp_path: Path) -> None:
    main(["init", str(tmp_path / "hello")])
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"],
        cwd=tmp_path / "hello",
        env={"PYTHONPATH": str(ROOT), "PYTHONDONTWRITEBYTECODE": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "3 passed" in done.stdout


@pytest.mark.parametrize("name", FILES)
def test_nothing_is_overwritten_and_nothing_half_written(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / name).write_text("mine")
    assert main(["init", str(tmp_path)]) == 1
    assert name in capsys.readouterr().err
    assert [path.name for path in tmp_path.iterdir()] == [name]
    assert (tmp_path / name).read_text() == "mine"


def test_a_directory_that_cannot_be_made_is_one_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "file").write_text("")
    assert main(["init", str(tmp_path / "file" / "below")]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "Not a directory" in line
