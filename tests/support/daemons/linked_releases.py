"""Deploys an application by pointing the link `current` to a new directory."""

from pathlib import Path

from chronosd import Client
from tests.support.waiting import LONG_S

CONFIG = (
    "redis: embedded://\nworkers: 1\nqueues: [default]\nhandlers: {{v{0}: 'app:version', v: 'app:version'}}\n"
)


APP = """
def version(task):
    import lazy
    return [{0}, lazy.VERSION, int(open(task.args).read())]
"""


def deploy(root, number, more=""):
    release = root / "releases" / str(number)
    release.mkdir(parents=True)
    (release / "chronos.yaml").write_text(CONFIG.format(number) + more)
    (release / "app.py").write_text(APP.format(number))
    (release / "lazy.py").write_text(f"VERSION = {number}")
    (release / "VERSION").write_text(str(number))
    (root / "next").symlink_to(release.relative_to(root))
    (root / "next").rename(root / "current")
    return release


def daemon_in(daemon, directory, file, **env):
    started = daemon(env={"RUNTIME_DIRECTORY": None, "PWD": str(directory), **env})
    started.directory, started.config_path = directory, Path(file)
    return started


def call(release, kind, file="VERSION"):
    with Client.from_config(release / "chronos.yaml", timeout=LONG_S) as client:
        return client.result(client.enqueue(kind, file, retention="1h", max_retry=0), timeout=LONG_S)
