"""Until the name chronosd is ours on PyPI, an installation by that name could fetch a stranger's package."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

FOLDERS = ["chronosd", "handlers_example", "config", "systemd", ".ci", ".github", ".site"]
INSTALLER = r"\b(?:pip[\dx.]*|uv(?: tool)?|poetry|pdm|pipenv) (?:-\S+ )*(?:install|add|download|wheel)"
RUNNER = r"\b(?:uvx|pipx run|uv tool run)"
BY_NAME = re.compile(rf"(?:{INSTALLER}|{RUNNER})[^\n`&;|#]*[ '\"]chronosd(?![\w/.-])")
FROM_CHECKOUT = re.compile(r"/opt/src/chronosd\[|\./chronosd-\*\.whl|'\.\[embedded,web\]' &&")


def commands(root: Path, pattern: re.Pattern[str]) -> list[tuple[str, str]]:
    """The matches in documents, source and supplied files, each with its file's name."""
    paths = [root / "README.md", *(path for folder in FOLDERS for path in (root / folder).rglob("*"))]
    return [
        (path.name, command)
        for path in paths
        if path.is_file() and path.suffix != ".pyc"
        for command in pattern.findall(path.read_text(errors="replace").replace("\\\n", ""))
    ]


def is_published(root: Path) -> bool:
    return "not on PyPI" not in (root / "chronosd/docs/install.md").read_text()


def test_commands_install_the_package_by_name_only_once_it_is_published():
    assert commands(ROOT, FROM_CHECKOUT if is_published(ROOT) else BY_NAME) == []


@pytest.mark.parametrize(
    "line", ["pip3 -q install -U chronosd", 'uv add flask "chronosd>=1"', "run `uvx chronosd demo`"]
)
def test_other_ways_to_install_by_name_are_recognized(line):
    assert BY_NAME.search(line)


@pytest.mark.integration
def test_one_step_of_the_release_switches_every_command(tmp_path):
    shutil.copytree(ROOT / "chronosd/docs", tmp_path / "chronosd/docs")
    shutil.copy(ROOT / "README.md", tmp_path)
    before = commands(tmp_path, FROM_CHECKOUT) + commands(tmp_path, BY_NAME)
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / ".github/RELEASING.md").read_text(), re.DOTALL)
    (switch,) = (block for block in blocks if "not on PyPI" in block)
    subprocess.run(["sh", "-ec", switch], cwd=tmp_path, check=True, timeout=LONG_S)
    assert is_published(tmp_path)
    assert commands(tmp_path, FROM_CHECKOUT) == []
    assert len(commands(tmp_path, BY_NAME)) == len(before) > 0
    assert commands(tmp_path, re.compile("/opt/src")) == []
