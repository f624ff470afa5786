"""Memory limits for a daemon under test."""

import sys
import uuid
from contextlib import contextmanager
from pathlib import Path

from chronosd.config.cgroups import cgroup_directories
from tests.support.waiting import wait_until

_CHRONOSD = [sys.executable, "-m", "chronosd"]


def imitated(folder, limit_mib):
    """Returns a launcher command for a daemon that sees a memory limit, but not its usage.

    Some platforms behave like that. The limit is not enforced.
    """
    folder.mkdir(exist_ok=True)
    (folder / "memory.max").write_text(str(limit_mib << 20))
    script = 'mount --bind "$0" /sys/fs/cgroup && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, str(folder), *_CHRONOSD]


@contextmanager
def enforced(folder, limit_mib):
    """Yields a launcher command that starts a daemon in a new cgroup with a memory limit.

    If no cgroup can be created, it yields the launcher of `imitated`. The daemon must have ended before the
    block does.
    """
    if (cgroup := _new_cgroup(limit_mib)) is None:
        yield imitated(folder, limit_mib)
        return
    try:
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs"), *_CHRONOSD]
    finally:
        wait_until(lambda: not (cgroup / "cgroup.procs").read_text())
        cgroup.rmdir()


def _new_cgroup(limit_mib):
    """Creates a cgroup with a memory limit below that of the tests; None if that is impossible.

    It needs cgroup v1: in v2, a cgroup that has processes cannot limit a new one below it.
    """
    directories = cgroup_directories(Path("/proc/self"), "memory")
    own = next((folder for folder in directories if (folder / "memory.limit_in_bytes").exists()), None)
    if own is None:
        return None
    cgroup = own / f"chronosd-test-{uuid.uuid4().hex}"
    try:
        cgroup.mkdir()
    except OSError:
        return None
    (cgroup / "memory.limit_in_bytes").write_text(str(limit_mib << 20))
    return cgroup
