"""A reload gives workers the libraries that a restart would, or fails."""

import json
import shutil
import signal

import psutil
import pytest

from tests.support.daemons.daemon import ROOT
from tests.support.daemons.environments import LIBRARY_VERSION, create_environment, install_library
from tests.support.daemons.reloading import kill_children
from tests.support.daemons.running import Application
from tests.support.interfaces.scrape import address, get
from tests.support.waiting import wait_until

HANDLERS = f"import os, sys, time\n{LIBRARY_VERSION}\ndef run(task): return eval(task.args)\n"
VERSION = "library_version()"
HTTP = {"listen": "127.0.0.1:0"}


@pytest.fixture
def site(tmp_path):
    """The site-packages of the first release, which the link ``current`` leads to."""
    packages = create_environment(tmp_path / "1")
    install_library(packages, 1)
    (tmp_path / "current").symlink_to("1")
    return packages


@pytest.fixture
def start(daemon, client, tmp_path, site):
    def start(command="python -m chronosd", **keys):
        env = {"PYTHONPATH": None, "PYTHONUNBUFFERED": None}
        one = daemon(handlers=HANDLERS, config={"handlers": {"run": "handlers:run"}, **keys}, env=env)
        program, *words = command.split()
        one.start(launcher=[str(tmp_path / "current/bin" / program), *words])
        return one, lambda source: Application(one, client).call("run", source)

    return start


def succeed(one, command="reload"):
    answer = one.ask(command, wait=True)
    assert answer["ok"], answer


@pytest.mark.slow(in_gate=True)
@pytest.mark.parametrize(("command", "preload"), [("reload", False), ("restart", True)])
def test_an_upgraded_library_is_deployed_whole(start, site, command, preload):
    one, run = start("python -u -m chronosd", preload=preload)
    succeed(one, command)
    assert bool(one.ask("status")["templates"]) == preload, "unchanged libraries need no further process"
    install_library(site, 2)
    succeed(one, command)
    assert run(VERSION) == "2/2"
    kill_children(one)
    assert run(f"{VERSION}, sys.stdout.write_through, os.getppid()") == ["2/2", True, one.pid]
    worker = psutil.Process(run("os.getpid()"))
    assert any(file.path.endswith("/lock") for file in worker.open_files())
    worker.send_signal(signal.SIGHUP)
    assert run("os.getpid()") == worker.pid
    assert one.stop() == 0


def test_a_new_pth_file_takes_effect(start, site, tmp_path):
    one, run = start()
    (site / "more.pth").write_text(str(tmp_path))
    succeed(one)
    assert str(tmp_path) in run("sys.path")


@pytest.mark.slow
@pytest.mark.parametrize("command", ["chronosd", "python -m chronosd"])
def test_a_release_brings_its_own_environment_and_the_first_can_be_deleted(start, tmp_path, command):
    one, run = start(command, http=HTTP)
    install_library(create_environment(tmp_path / "2"), 2)
    (tmp_path / "current").unlink()
    (tmp_path / "current").symlink_to("2")
    assert run(VERSION) == "1/1"
    succeed(one)
    shutil.rmtree(tmp_path / "1")
    kill_children(one)
    assert run(VERSION) == "2/2"
    assert get(address(one), "/livez")[0] == 200
    succeed(one)
    assert one.ask("status")["needs_restart"] == []
    assert one.stop() == 0


def test_a_broken_installation_fails_the_reload_with_a_warning_about_replacements(start, site):
    one, run = start()
    assert run(VERSION) == "1/1"
    (site / "yaml/__init__.py").write_text("raise ImportError('half installed')")
    assert "half installed; repair the installation" in one.ask("reload", wait=True)["error"]
    for text in (one.log_text(), one.run_command("status").stdout):
        assert "replacement workers may not load" in text
    assert run(VERSION) == "1/1"


def test_a_reload_fails_while_libraries_are_being_installed(start, site):
    one, _ = start()
    one.write_handlers(f"{HANDLERS}open({str(site / 'more.pth')!r}, 'w').close()")
    assert "libraries changed during the reload" in one.ask("reload", wait=True)["error"]


@pytest.mark.slow
def test_another_chronosd_beside_changed_libraries_asks_for_a_restart(start, site):
    one, run = start(http=HTTP)
    install_library(site, 2)
    succeed(one)
    shutil.copytree(ROOT / "chronosd", site / "chronosd")
    (site / "chronosd/feature.py").write_text("NEW = True")
    answer = one.ask("reload", wait=True)
    assert answer["error"].endswith("another version of chronosd or Python; restart the daemon")
    assert answer["warnings"] == []
    kill_children(one, "template")
    assert get(address(one), "/livez")[0] == 200
    wait_until(lambda: len(one.ask("status")["needs_restart"]) == 2, what="both notices")
    assert "workers cannot be replaced" in one.ask("status")["status"]
    findings = json.loads(one.run_command("doctor", "--json").stdout)["findings"]
    assert {found["remedy"] for found in findings if found["code"] == "needs-restart"} == {
        "restart the daemon"
    }
    assert (run(VERSION), get(address(one), "/livez")[0]) == ("2/2", 200)


@pytest.mark.slow
def test_the_supervisor_logs_in_with_the_deployed_credential_provider(start, site, tmp_path, proxy):
    provider = tmp_path / "code/login.py"
    provider.parent.mkdir()
    provider.write_text(
        f"import setproctitle\nfrom tests.support.apps.jobs import ledger\n{LIBRARY_VERSION}\n"
        "def get():\n"
        "    ledger.write(setproctitle.getproctitle().split()[1], library_version())\n"
        "    return 'default', 'any'\n"
    )
    redis = {"url": proxy.url, "credential_provider": "login:get"}
    one, _ = start(redis=redis, pythonpath=[".", str(provider.parent)])
    install_library(site, 2)
    succeed(one)
    provider.write_text("def (")
    proxy.mode = "refuse"
    wait_until(lambda: one.ledger.entries("probe")[-1].id == "2/2", what="a new login")
    proxy.mode = "pass"
    wait_until(lambda: one.ask("status")["redis"]["reached"], what="the connection")
