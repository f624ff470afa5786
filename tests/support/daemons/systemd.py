"""Boots a real, private systemd for the tests, whether or not the machine runs one itself.

It is process 1 of its own namespaces. It sees the machine's files through an overlay in memory, so units,
users and whatever services write exist only inside, and vanish with it. The network is shared, so that a
service reaches a server that a test has started. It needs root and the packages systemd and util-linux, and
boots in a quarter of a second; :func:`can_boot` tells whether it works here.

The daemon is installed inside as the manual says: a virtual environment in ``/opt/chronosd`` (made of the
packages of the running Python), the shipped units, and the shipped user.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path
from typing import Self

from tests.support.daemons import systemd_boot
from tests.support.daemons.daemon import ROOT
from tests.support.manual.documents import blocks
from tests.support.waiting import LONG_S

SHIPPED = ROOT / "systemd"
OPT = Path("/opt/chronosd")
_SYSTEM = ("/usr/", "/bin/", "/lib")
_PROGRAM = "#!{}/bin/python\nimport sys\nfrom chronosd.cli.main import main\nsys.exit(main())\n"
_SUDO = """#!/bin/sh
[ "$1" = -u ] || exec "$@"
user=$2
shift 2
exec setpriv --reuid="$user" --regid="$(id -g "$user")" --init-groups "$@"
"""
"""A substitute for sudo, which may not be installed, with the two forms that the manual uses."""


class NoSystemd(Exception):
    """A private systemd cannot boot here; the message says why, and what would help."""


class Machine:
    """A private systemd, with its own view of the files and processes.

    ``root`` is the path under which its files are reached from outside; absolute symlinks do not resolve
    correctly there. It has a web server's user, ``www-data``. Without ``is_installed``, it has nothing of
    chronosd: no environment, units or user.
    """

    def __init__(self, work: Path, *, is_installed: bool = True) -> None:
        self._work = work
        self._is_installed = is_installed
        self._keeper: subprocess.Popen[str] | None = None
        self._init = 0
        self.environ: dict[str, str] = {}
        """Further environment variables that the installed Python needs."""
        base = Path(sys.base_prefix)
        self._python = Path(getattr(sys, "_base_executable", sys.executable)).resolve()
        self._binds = [(str(ROOT), "/opt/chronosd-source")]
        for number, path in enumerate(
            dict.fromkeys(sysconfig.get_paths()[k] for k in ("purelib", "platlib"))
        ):
            self._binds.append((path, f"/opt/chronosd-packages-{number}"))
        self._packages = [target for _, target in self._binds]
        if not str(base).startswith(_SYSTEM) and str(base) != "/usr":
            # a Python in somebody's home would be hidden by ProtectHome, and so would its shared library
            self._binds.append((str(base), "/opt/chronosd-python"))
            self.environ["LD_LIBRARY_PATH"] = "/opt/chronosd-python/lib"
            self._python = Path("/opt/chronosd-python") / self._python.relative_to(base.resolve())

    @property
    def pid(self) -> int:
        """The pid of the keeper, the tests' child process that runs ``systemd_boot.py``."""
        assert self._keeper is not None
        return self._keeper.pid

    @property
    def root(self) -> Path:
        return Path(f"/proc/{self._init}/root")

    def boot(self, timeout_s: float = LONG_S) -> Self:
        """Boots the private systemd, and waits until it is running.

        Raises:
            NoSystemd: that is not possible here.
        """
        _check_prerequisites()
        self._work.mkdir(parents=True, exist_ok=True)
        self._keeper = subprocess.Popen(
            [
                sys.executable,
                systemd_boot.__file__,
                str(self._work),
                json.dumps(self._binds),
                str(os.getpid()),
            ],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        assert self._keeper.stdout is not None
        line = self._keeper.stdout.readline()
        if not line:
            raise self._failure()
        self._init = int(line)
        deadline = time.monotonic() + timeout_s
        while not (self.root / "run/systemd/private").is_socket():
            if self._keeper.poll() is not None or time.monotonic() > deadline:
                raise self._failure()
            time.sleep(0.01)
        state = self.run("systemctl", "is-system-running", "--wait", check=False).stdout.strip()
        if state != "running":
            raise NoSystemd(f"the private systemd is {state}:\n{self.run('journalctl', '-n', '50').stdout}")
        (self.root / "usr/local/bin/sudo").write_text(_SUDO)
        (self.root / "usr/local/bin/sudo").chmod(0o755)
        for name, value in self.environ.items():
            self.run("systemctl", "set-environment", f"{name}={value}")
        self.run("sh", "-c", "id www-data || useradd --system www-data")
        if self._is_installed:
            self._install()
        return self

    def _failure(self) -> NoSystemd:
        assert self._keeper is not None
        self._keeper.terminate()
        _, said = self._keeper.communicate(timeout=LONG_S)
        return NoSystemd(said.strip() or "the private systemd did not come up")

    def _install(self) -> None:
        """Installs chronosd with the commands of the manual's page on systemd.

        `make_environment` replaces the commands that create the virtual environment.
        """
        for directory in (self.root / "etc/chronosd", self.root / "etc/credstore"):
            directory.mkdir(exist_ok=True)
            directory.chmod(0o755)
        self.make_environment(OPT)
        self.run("sh", "-ec", without_pip(blocks("systemd", "sh")[0]))

    def make_environment(self, path: Path, wheel: Path | None = None) -> None:
        """Makes a virtual environment with the running Python's packages.

        Its chronosd comes from *wheel*, or else from the checkout.
        """
        top = self.root / path.relative_to("/")
        packages = top / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
        for directory in (packages, top / "bin"):
            directory.mkdir(parents=True, exist_ok=True)
            directory.chmod(0o755)
        source, *libraries = self._packages
        if wheel:
            shutil.unpack_archive(wheel, packages, "zip")
        (packages / "tests.pth").write_text("\n".join(libraries if wheel else [source, *libraries]) + "\n")
        (top / "pyvenv.cfg").write_text(f"home = {self._python.parent}\n")
        (top / "bin" / "python").symlink_to(self._python)
        (top / "bin" / "chronosd").write_text(_PROGRAM.format(path))
        (top / "bin" / "chronosd").chmod(0o755)

    def run(
        self, *words: str, check: bool = True, timeout_s: float = LONG_S
    ) -> subprocess.CompletedProcess[str]:
        """Runs a command as root inside the machine. With ``check``, the test fails if the command does."""
        variables = [f"{name}={value}" for name, value in (systemd_boot.ENVIRON | self.environ).items()]
        enter = ["nsenter", "-t", str(self._init), "-m", "-u", "-i", "-C", "-p", "--"]
        done = subprocess.run(
            [*enter, "env", "-i", *variables, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )
        assert not check or done.returncode == 0, (
            f"{' '.join(words)}: {done.returncode}\n{done.stdout}{done.stderr}"
        )
        return done

    def stop(self) -> None:
        """Ends the private systemd, and all processes in it."""
        if self._keeper is not None:
            self._keeper.terminate()
            self._keeper.communicate(timeout=LONG_S)

    def __enter__(self) -> Self:
        return self.boot()

    def __exit__(self, *error: object) -> None:
        self.stop()


def without_pip(script: str) -> str:
    """Returns a script of the manual without the lines that `Machine.make_environment` replaces."""
    return "\n".join(line for line in script.splitlines() if not re.search(r" -m venv |/pip install ", line))


def can_boot() -> bool:
    """Whether a private systemd boots here. Only an attempt shows what a container permits."""
    with tempfile.TemporaryDirectory() as work:
        machine = Machine(Path(work))
        try:
            machine.boot()
        except NoSystemd:
            return False
        finally:
            machine.stop()
    return True


def _check_prerequisites() -> None:
    if os.geteuid() != 0:
        raise NoSystemd("the tests under a real systemd need root: sudo .venv/bin/python -m pytest --all")
    missing = [] if any(os.access(path, os.X_OK) for path in systemd_boot.SYSTEMD) else ["systemd"]
    if shutil.which("nsenter") is None:
        missing.append("util-linux")
    if missing:
        raise NoSystemd(
            f"the tests under a real systemd need it installed: apt-get install {' '.join(missing)}"
        )
