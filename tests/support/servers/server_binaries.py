"""Downloads the servers that chronosd is tested on, from conda-forge (with micromamba) and from Debian.

    python -m tests.support.servers.server_binaries redis-6.2 valkey-9.1   # prints their paths; default: all

Nothing is installed: each is unpacked once to ``~/.cache/chronosd-servers``. Both package managers verify the
checksums of their downloads. For Linux on x86-64.
"""

import fcntl
import os
import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

CONDA_PACKAGES = {
    "redis-6.2": "redis-server=6.2",
    "redis-7.0": "redis-server=7.0",
    "redis-7.2": "redis-server=7.2",
    "redis-7.4": "redis-server=7.4",
    "redis-8.6": "redis-server=8.6",
    "redis-8.8": "redis-server=8.8",
    "valkey-9.0": "valkey-server=9.0",
    "valkey-9.1": "valkey-server=9.1",
}
DEBIAN_PACKAGES = {
    "redis-6.0": "redis-tools/bullseye",  # too old: for tests that it is refused
    "redis-8.0": "redis-tools/trixie",
    "valkey-8.0": "valkey-tools/bookworm-backports",
    "valkey-8.1": "valkey-tools/trixie",
}
NAMES = sorted(CONDA_PACKAGES | DEBIAN_PACKAGES)

_SUITES = ("bullseye", "bookworm", "bookworm-backports", "trixie")
_KEYS = "/usr/share/keyrings/debian-archive-keyring.gpg"
_CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "chronosd-servers"


def can_download() -> bool:
    """Whether this machine has what the downloads need."""
    return (
        platform.machine() == "x86_64"
        and all(map(shutil.which, ("micromamba", "apt-get")))
        and Path(_KEYS).exists()
    )


def server_binary(name: str) -> Path:
    """Returns the path of a server's program, and downloads the server first if it is missing.

    Raises:
        subprocess.CalledProcessError: the download failed; micromamba or apt-get has written why.
        OSError: micromamba or apt-get is missing, or the package contains another version.
    """
    home = _CACHE / ("conda-forge" if name in CONDA_PACKAGES else "debian") / name
    home.mkdir(parents=True, exist_ok=True)
    program = home / "server"
    with open(home / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not program.exists():
            script = _unpack_conda(name, home) if name in CONDA_PACKAGES else _unpack_debian(name, home)
            new = home / "new"
            new.write_text(f"#!/bin/sh\n{script}\n")
            new.chmod(0o755)
            found = _run([str(new), "--version"])
            if f"v={name.partition('-')[2]}." not in found:  # Debian replaces versions
                raise OSError(f"the package for {name} now contains {found.strip()}")
            new.rename(program)
    return program


def _unpack_conda(name: str, home: Path) -> str:
    create = ["micromamba", "create", "-q", "-y", "--override-channels", "-c", "conda-forge"]
    _run([*create, "--root-prefix", str(_CACHE / "mamba"), "-p", str(home / "env"), CONDA_PACKAGES[name]])
    return f'exec {home}/env/bin/{name.partition("-")[0]}-server "$@"'


def _unpack_debian(name: str, home: Path) -> str:
    """Unpacks the package and all that it depends on, with a C library that is new enough."""
    apt = _apt_get()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "partial").mkdir()
        options = ["-o", f"Dir::Cache::Archives={directory}", "--no-install-recommends", "--download-only"]
        _run([*apt, *options, "-y", "install", DEBIAN_PACKAGES[name]])
        _extract(Path(directory), home)
    kind = name.partition("-")[0]
    libraries = home / "usr/lib/x86_64-linux-gnu"
    # one binary is both the server and the RDB checker, depending on argv[0]
    return (
        f"exec {libraries}/ld-linux-x86-64.so.2 --library-path {libraries}:{home}/lib/x86_64-linux-gnu"
        f' --argv0 {kind}-server {home}/usr/bin/{kind}-check-rdb "$@"'
    )


def _extract(directory: Path, home: Path) -> None:
    for package in directory.glob("*.deb"):
        _run(["dpkg-deb", "-x", str(package), str(home)])


def _apt_get() -> list[str]:
    """Returns an apt-get command with private package lists, for several Debian suites on the mirror."""
    home = _CACHE / "apt"
    for directory in ("lists/partial", "cache/archives/partial"):
        (home / directory).mkdir(parents=True, exist_ok=True)
    (home / "status").touch()  # nothing is installed: all that a package depends on is downloaded
    settings = {
        "Dir::State": home,
        "Dir::State::status": home / "status",
        "Dir::Cache": home / "cache",
        "Dir::Etc::SourceList": home / "sources.list",
        "Dir::Etc::SourceParts": "/dev/null",
        "APT::Sandbox::User": "root",
    }
    apt = ["apt-get", "-qq", *(word for key, value in settings.items() for word in ("-o", f"{key}={value}"))]
    with open(home / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (home / "sources.list").exists():
            mirror = _run(["apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian"]).split()[0]
            lines = [f"deb [signed-by={_KEYS}] {mirror} {suite} main\n" for suite in _SUITES]
            (home / "sources.new").write_text("".join(lines))
            _run([*apt, "-o", f"Dir::Etc::SourceList={home}/sources.new", "update"])
            (home / "sources.new").rename(home / "sources.list")
    return apt


def _run(command: list[str], cwd: str | None = None) -> str:
    return subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True).stdout


def main(names: list[str]) -> None:
    for name in names or NAMES:
        try:
            path = server_binary(name)
            print(path, _run([str(path), "--version"]).split(" sha")[0], sep="\t", flush=True)
        except (subprocess.CalledProcessError, OSError) as error:
            print(f"{name} cannot be had: {error}", file=sys.stderr)


if __name__ == "__main__":
    main(sys.argv[1:])
