"""The tutorial, followed with its own commands and files. Only the site's port is replaced, by a free one."""

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest

from tests.support.daemons.systemd import Machine
from tests.support.manual.documents import blocks
from tests.support.servers.ports import free_ports
from tests.support.waiting import LONG_S, wait_until

PRELUDE = f"""
python() {{ {shlex.quote(sys.executable)} "$@"; }}
chronosd() {{ python -m chronosd "$@"; }}
"""


class Reader:
    """Types the blocks of the page into shells."""

    def __init__(self, directory, environment):
        self.directory = directory
        self._environment = environment | {"PYTHONUNBUFFERED": "1"}
        self._port = str(free_ports(1)[0])

    def read(self, section, language="sh"):
        return [block.replace("8000", self._port) for block in blocks("tutorial", language, section)]

    def type(self, script):
        """Returns what the commands print; they must all succeed."""
        ended = subprocess.run(
            ["sh", "-ec", PRELUDE + script],
            cwd=self.directory,
            env=self._environment,
            capture_output=True,
            text=True,
            timeout=LONG_S,
        )
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    @contextmanager
    def terminal(self, script, ready):
        """Keeps a command running until Ctrl-C. Yields a function that waits for its output."""
        log = self.directory.parent / f"{ready}.log"

        def wait_for(text, times=1):
            wait_until(lambda: log.read_text().count(text) >= times, what=f"{text} in {log}")

        with log.open("w") as output:
            shell = subprocess.Popen(
                ["sh", "-c", f"trap : INT; {PRELUDE}{script}"],
                cwd=self.directory,
                env=self._environment,
                stdout=output,
                stderr=output,
                process_group=0,
            )
        try:
            wait_for(ready)
            yield wait_for
        finally:
            os.killpg(shell.pid, signal.SIGINT)
            shell.wait(LONG_S)

    def site(self):
        return self.terminal(self.read("Start a project")[1], ready="Serving HTTP")

    def tasks(self, state):
        return json.loads(self.type(f"chronosd task ls default {state} --json"))


@pytest.fixture
def reader(daemon, tmp_path):
    """Has created the project, and is in its directory."""
    one = Reader(tmp_path, daemon(env={"RUNTIME_DIRECTORY": None}).environment)
    one.type(one.read("Start a project")[0])
    one.directory /= "pagewatch"
    return one


def contents(archive):
    return {file.read_text().strip() for file in archive.glob("*.html")}


@pytest.mark.slow(in_gate=True)
def test_a_reader_gets_from_the_first_task_to_passing_tests(reader):
    archive, tasks = reader.directory / "archive", reader.directory / "tasks.py"
    tasks.write_text(*reader.read("Write a task", "python"))
    run, enqueue = reader.read("Write a task")
    list_retries, enqueue_missing, rerun = reader.read("Retry a failure")

    with reader.terminal(run, ready="ready") as wait_for:
        with reader.site():
            reader.type(enqueue)
            wait_until(lambda: contents(archive) == {"Tea: 3 euros"})
            (reader.directory / "session.txt").write_text(*reader.read("Write a task", "pycon"))
            reader.type("python -m doctest session.txt")

        reader.type(enqueue)
        wait_until(lambda: "Connection refused" in reader.type(list_retries))
        with reader.site():
            for task in reader.tasks("retry"):  # cuts the backoff short, unless it has just ended
                reader.type(f"chronosd task run {task['id']} --yes || true")
            wait_until(lambda: len(reader.tasks("completed")) == 3)

            reader.type(enqueue_missing)
            (dead,) = wait_until(lambda: reader.tasks("archived"))
            assert "menu.html does not exist" in reader.type(rerun.replace("ID", dead["id"]))
            wait_until(lambda: "Soup of the day" in contents(archive))

            with tasks.open("a") as file:
                file.write(*reader.read("Add a schedule", "python"))
            wait_for("reloaded")
            assert "0 * * * *" in reader.type(*reader.read("Add a schedule"))
            wait_until(lambda: contents(archive) == {"Tea: 3 euros", "Tea: 4 euros", "Soup of the day"})

            (console,) = reader.read("Open the console")
            assert "/login?" in reader.type(f"{console.strip()} --no-browser")

            with tasks.open("a") as file:
                file.write(*reader.read("Wait for an approval", "python"))
            wait_for("reloaded", times=2)
            publish, approve = reader.read("Wait for an approval")
            reader.type(publish)
            (waiting,) = wait_until(lambda: reader.tasks("retry"))
            reader.type(approve.replace("ID", waiting["id"]))
            published = archive / "published.html"
            assert wait_until(lambda: published.exists() and published.read_text()) == "Tea: 4 euros\n"

    (reader.directory / "test_tasks.py").write_text(*reader.read("Test it", "python"))
    assert "3 passed" in reader.type(*reader.read("Test it"))


@pytest.mark.slow
@pytest.mark.systemd
def test_a_reader_deploys_the_project_and_reloads_it(reader, tmp_path):
    handlers = reader.read("Write a task", "python") + reader.read("Add a schedule", "python")
    install, reload = reader.read("Deploy it")
    with reader.site(), Machine(tmp_path / "systemd") as server:
        (reader.directory / "site/menu.html").write_text("Soup")
        server.run("chronosd", "init", "/root/pagewatch")
        (server.root / "root/pagewatch/tasks.py").write_text("\n".join(handlers))
        (server.root / "root/pagewatch/production.yaml").write_text(*reader.read("Deploy it", "yaml"))

        assert "warning" not in server.run("sh", "-ec", f"cd /root/pagewatch\n{install}").stderr
        wait_until(lambda: contents(server.root / "var/lib/chronosd/archive") == {"Tea: 3 euros", "Soup"})
        assert "no errors" in server.run("sh", "-ec", f"cd /\n{reload}").stdout
