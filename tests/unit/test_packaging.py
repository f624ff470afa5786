"""The wheel that pip builds from a checkout."""

import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest
from packaging.version import Version

from tests.releases import RELEASES
from tests.releases.surface import recorded
from tests.support.daemons.daemon import ROOT
from tests.support.waiting import LONG_S

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())


@pytest.mark.parametrize("release", RELEASES)
def test_pip_sees_a_newer_version_than_the_release(release):
    (version,) = recorded(release, "version")
    assert Version(PYPROJECT["project"]["version"]) > Version(version)


@pytest.mark.integration
def test_the_wheel_has_every_file_of_the_packages_and_none_of_an_earlier_build(tmp_path):
    for package in ("chronosd", "handlers_example"):
        shutil.copytree(
            ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("__pycache__", ".*")
        )
    sources = {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()}
    for name in ("pyproject.toml", "README.md", "LICENSE", ".gitignore"):
        shutil.copy(ROOT / name, tmp_path)
    stale = tmp_path / "build/lib/chronosd/client.py"
    stale.parent.mkdir(parents=True)
    stale.touch()

    build = f"from {PYPROJECT['build-system']['build-backend']} import build_wheel; build_wheel('dist')"
    subprocess.run([sys.executable, "-c", build], cwd=tmp_path, check=True, timeout=LONG_S)

    with zipfile.ZipFile(next(tmp_path.glob("dist/*.whl"))) as wheel:
        assert {name for name in wheel.namelist() if ".dist-info/" not in name} == sources
