"""Virtual environments, and new versions of a library that chronosd imports, without a package index."""

import shutil
import sys
import sysconfig
import venv
from pathlib import Path

import yaml

from tests.support.daemons.daemon import ROOT

SITE_PACKAGES = f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"

LIBRARY_VERSION = """
def library_version():
    import yaml.late
    return f"{yaml.EDITION}/{yaml.late.EDITION}"
"""
"""The source of a helper for handlers, which returns the versions of two modules of the library.

The supervisor has imported ``yaml``, but not ``yaml.late``.
"""


def install_library(site: Path, version: int) -> None:
    """Installs a marked copy of PyYAML as pip would: over the previous version, and with metadata."""
    for old in (site / "yaml", *site.glob("marked_yaml-*")):
        shutil.rmtree(old, ignore_errors=True)
    shutil.copytree(Path(yaml.__file__).parent, site / "yaml")
    for name in ("__init__.py", "late.py"):
        with (site / "yaml" / name).open("a") as file:
            file.write(f"\nEDITION = {version}\n")
    info = site / f"marked_yaml-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: marked-yaml\nVersion: {version}\n")


def create_environment(directory: Path) -> Path:
    """Creates a virtual environment, and returns its site-packages.

    It reaches the tests' packages through a symlink of its own, so they cannot be imported once it is
    deleted.
    """
    venv.create(directory, symlinks=True)
    site = directory / SITE_PACKAGES
    (directory / "shared").symlink_to(sysconfig.get_paths()["purelib"])
    (site / "tests.pth").write_text(f"{ROOT}\n{directory / 'shared'}\n")
    script = directory / "bin/chronosd"
    script.write_text(
        f"#!{directory}/bin/python\nfrom chronosd.cli.main import main\nraise SystemExit(main())\n"
    )
    script.chmod(0o755)
    return site
