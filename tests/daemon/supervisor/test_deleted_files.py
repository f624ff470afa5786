"""A deployment or a logout deletes the daemon's files, and the daemon restores them."""

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from chronosd import Client, Inspector
from chronosd.broker.embedded.url import resolve
from tests.support.daemons.linked_releases import call, daemon_in, deploy
from tests.support.processes import paused, wait_gone
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

RESTORED = "deleted runtime files restored"
NOT_RESTORED = "cannot restore deleted runtime files"
IN_PROJECT = {"RUNTIME_DIRECTORY": None}
KEPT = ("chronos.yaml", "daemon.log", "ledger")


def delete(one, *paths):
    """The supervisor pauses meanwhile, so that a busy machine cannot make the deletion a slow one."""
    with paused(one.pid):
        subprocess.run(["rm", "-r", *paths], check=True)


def git_clean(project):
    subprocess.run(["git", "init", "-q", project], check=True)
    subprocess.run(["git", "-C", project, "clean", "-qxfd", *(f"-e{name}" for name in KEPT)], check=True)


def wait_logged(one, event, count=1):
    wait_until(lambda: len(one.log_records(event)) >= count, what=f"{event} ({one.log_path})")
    return one.log_records(event)[-1]


def wait_server(one):
    """The server starts again after its files are restored, and commands do not wait for it."""
    wait_until(lambda: one.run_command("queue", "ls").returncode == 0, what=f"the server ({one.log_path})")


def pid_found_by(one, *words):
    done = one.run_command("status", "--json", *words)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)["pid"]


def replace_worker(one, client):
    """Kills the only worker, and sees its task run in the next one."""
    task = client.enqueue("die", {"times": 1})
    wait_until(lambda: one.ledger.ends()[task.id], what=f"a new worker ({one.log_path})")


def embedded_daemon(daemon, **keys):
    one = daemon(redis_url="embedded://", env=IN_PROJECT, **keys).start()
    return one, Client.from_config(one.config_path, timeout=LONG_S)


@pytest.mark.parametrize("preload", [False, True])
def test_workers_are_replaced_and_commands_work_after_a_deletion(daemon, client, preload):
    one = daemon(preload=preload, retry={"base": "10ms"}).start()
    name = one.name
    delete(one, one.runtime_dir)
    wait_logged(one, RESTORED)
    assert (one.name, pid_found_by(one)) == (name, one.pid)
    replace_worker(one, client)
    assert one.ask("reload", wait=True)["ok"]
    assert one.stop() == 0
    assert len(one.log_records(RESTORED)) == 1
    assert not [path for path in one.runtime_dir.iterdir() if path.name.startswith(("run-", "control"))]


def test_a_copy_of_its_own_files_is_not_taken_for_a_killed_run(daemon, client):
    one = daemon().start()
    task = client.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    copy = one.runtime_dir.with_name("copy")
    with paused(one.pid):
        subprocess.run(["cp", "-a", one.runtime_dir, copy], check=True)
        one.runtime_dir.rename(one.runtime_dir.with_name("previous"))
        copy.rename(one.runtime_dir)
        time.sleep(1.5)  # so that a search for killed runs is due before the files are restored
    wait_logged(one, RESTORED)
    assert list(one.runtime_dir.glob("run-*/*.board")) == []
    (one.directory / "go").touch()
    assert one.stop() == 0
    assert (one.log_records("an earlier run was killed"), one.ledger.starts()) == ([], {task.id: 1})


def test_a_worker_that_dies_before_the_files_are_back_is_replaced(daemon, client):
    one = daemon(retry={"base": "10ms"}).start()
    task = client.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    (worker,) = one.worker_pids()
    with paused(one.pid):
        shutil.rmtree(one.runtime_dir)
        os.kill(worker, signal.SIGKILL)
        wait_gone([worker])
    (one.directory / "go").touch()
    wait_until(one.ledger.ends, what="the task in a new worker")
    assert one.ledger.starts() == {task.id: 2}


def test_the_next_run_settles_the_tasks_of_workers_that_were_forked_after_the_deletion(daemon, client):
    one = daemon(recover_min_idle="1h", retry={"base": "10ms"}).start()
    delete(one, one.runtime_dir)
    wait_logged(one, RESTORED)
    assert one.ask("restart", wait=True)["ok"]
    client.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    one.kill()
    (one.directory / "go").touch()
    one.start()
    wait_until(one.ledger.ends, what="the task, long before its lease expires")


@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGUSR2], ids=["reload", "restart"])
def test_a_signal_right_after_the_deletion_replaces_the_workers(daemon, signum):
    one, client = embedded_daemon(daemon)
    old = one.worker_pids()
    with paused(one.pid):
        shutil.rmtree(one.directory / ".chronosd")
        one.send(signum)
    (new,) = one.wait_workers(1, without=old)
    wait_server(one)
    with client:
        client.enqueue("count", {})
    assert wait_until(lambda: one.ledger.entries("end"))[0].pid == new


@pytest.mark.slow(in_gate=True)
def test_every_task_of_an_embedded_server_runs_once_across_git_clean_and_a_reload(daemon):
    one, client = embedded_daemon(daemon, workers=2)
    go = one.directory / "go"
    with client:
        ids = [task.id for task in client.enqueue_many([("count", {"until": str(go), "sleep": 0.01})] * 200)]
        wait_until(lambda: len(one.ledger.starts()) == 16, what="busy workers")
        with paused(one.pid):
            git_clean(one.directory)
            assert not (one.directory / ".chronosd").exists()
            go.touch()
            wait_until(lambda: len(one.ledger.ends()) >= 16, what="writes to the deleted files")
        wait_logged(one, RESTORED)
        assert one.run_command("reload", "--wait").returncode == 0
        wait_server(one)
        ids.append(client.enqueue("count", {}).id)
    wait_until(lambda: len(one.ledger.ends()) == len(ids), what="every task")
    assert one.stop() == 0
    one.start()
    with Inspector.from_config(one.config_path, timeout=LONG_S) as inspector:
        stats = inspector.queue_stats("default")
    assert (stats.pending, stats.active) == (0, 0)
    assert one.ledger.starts() == dict.fromkeys(ids, 1)


def test_reload_waits_for_the_socket(daemon):
    """The command begins while there is no socket. On a busy machine it may have to be repeated."""
    one = daemon().start()

    def reloads_at_once():
        restored = len(one.log_records(RESTORED))
        delete(one, one.runtime_dir)
        done = one.run_command("reload", "--wait")
        wait_logged(one, RESTORED, restored + 1)
        return done.returncode == 0

    wait_until(lambda: reloads_at_once() and reloads_at_once(), what="two reloads in a row")


def test_a_stop_right_after_the_deletion_keeps_the_embedded_data(daemon):
    one, client = embedded_daemon(daemon)
    with client:
        assert one.run_command("quiet").returncode == 0
        task = client.enqueue("count", {})
    with paused(one.pid):
        shutil.rmtree(one.directory / ".chronosd")
        one.send(signal.SIGTERM)
    assert one.wait() == 0
    one.start()
    wait_until(lambda: one.ledger.ends()[task.id], what="the task of the first run")


def test_a_server_that_dies_with_its_files_is_not_replaced_by_an_empty_one(daemon):
    one, client = embedded_daemon(daemon)
    with client:
        assert one.run_command("quiet").returncode == 0
        task = client.enqueue("count", {})
    with connect(resolve("embedded://", one.directory)) as redis:
        server = redis.info()["process_id"]
    with paused(one.pid):
        shutil.rmtree(one.directory / ".chronosd")
        os.kill(server, signal.SIGTERM)
        wait_gone([server])
    # The SIGCONT that ends the pause also ends `quiet`.
    wait_until(lambda: one.ledger.ends()[task.id], what="the task of the first server")


def test_a_deletion_during_a_stop_is_a_clean_up(daemon):
    one, client = embedded_daemon(daemon)
    with client:
        client.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    one.send(signal.SIGTERM)
    wait_logged(one, "draining")
    delete(one, one.directory / ".chronosd")
    time.sleep(2.5)  # the deletion lasts for several checks
    (one.directory / "go").touch()
    assert one.wait() == 0
    assert not (one.directory / ".chronosd").exists()
    assert one.log_records("the deleted data of the embedded server is lost")


CLEANS_UP_AT_ONCE = """
import shutil
import sys

from chronosd.cli.main import main
from chronosd.supervisor.loop import log
from chronosd.supervisor.systemd import Notifier

info, stopping = type(log).info, Notifier.stopping

def log_and_clean_up(self, event, **fields):
    info(self, event, **fields)
    if event in ("draining", "stopping at once"):
        shutil.rmtree(".chronosd", ignore_errors=True)

def notify_and_clean_up(self, *args):
    stopping(self, *args)
    shutil.rmtree(".chronosd", ignore_errors=True)

type(log).info, Notifier.stopping = log_and_clean_up, notify_and_clean_up
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize("signum", [signal.SIGTERM, signal.SIGQUIT], ids=["drain", "quit"])
def test_a_deletion_right_after_a_stop_is_announced_is_a_clean_up(daemon, signum):
    """The supervisor itself deletes the files, because another process rarely hits that instant."""
    one = daemon(redis_url="embedded://", env=IN_PROJECT)
    one.start(launcher=[sys.executable, "-c", CLEANS_UP_AT_ONCE])
    one.send(signum)
    assert one.wait() == 0
    assert not (one.directory / ".chronosd").exists()
    assert one.log_records("the deleted data of the embedded server is lost")


def test_nothing_is_created_while_the_project_is_missing(daemon, tmp_path):
    one = daemon(redis_url="embedded://", env=IN_PROJECT)
    one.log_path = tmp_path / "daemon.log"
    one.start()
    with Client.from_config(one.config_path, timeout=LONG_S) as client:
        task = client.enqueue("count", {}, delay="1h")
    text = one.config_path.read_text()
    delete(one, one.directory)
    assert wait_logged(one, NOT_RESTORED)["error"] == f"{one.config_path} is missing"
    one.directory.mkdir()  # as `git clone` does, which fails if the directory exists
    one.config_path.write_text(text)
    wait_logged(one, RESTORED)
    assert one.run_command("reload", "--wait").returncode == 0
    wait_server(one)
    assert one.run_command("task", "show", task.id).returncode == 0


def test_a_second_daemon_keeps_the_socket_until_it_stops(daemon):
    first = daemon().start()
    second = daemon(env={"RUNTIME_DIRECTORY": str(first.runtime_dir)})
    with paused(first.pid):
        shutil.rmtree(first.runtime_dir)
        second.start()
    assert (
        f"another daemon is already running (pid {second.pid})" in wait_logged(first, NOT_RESTORED)["error"]
    )
    assert first.ask("status")["pid"] == second.pid
    assert second.stop() == 0
    wait_logged(first, RESTORED)
    assert first.ask("status")["pid"] == first.pid


def test_the_stop_of_the_first_daemon_leaves_the_socket_of_the_second_alone(daemon):
    first = daemon().start()
    second = daemon(env={"RUNTIME_DIRECTORY": str(first.runtime_dir)})
    with paused(first.pid):
        shutil.rmtree(first.runtime_dir)
        second.start()
    assert first.stop() == 0
    assert first.ask("status")["pid"] == second.pid
    assert not second.log_records(RESTORED)


def test_after_a_logout_the_files_move_to_the_project(daemon, client, tmp_path):
    session = tmp_path / "session"
    session.mkdir()
    one = daemon(env=IN_PROJECT | {"XDG_RUNTIME_DIR": str(session)}, preload=True, retry={"base": "10ms"})
    one.start()
    delete(one, session)
    assert wait_logged(one, RESTORED)["directory"] == str(one.directory / ".chronosd/run")
    assert not session.exists()
    assert pid_found_by(one) == one.pid
    replace_worker(one, client)
    session.mkdir()  # the next login
    assert one.run_command("reload", "--wait").returncode == 0
    assert "cannot keep the source" not in one.log_text()
    assert one.stop() == 0


@pytest.mark.slow
def test_the_daemons_of_two_pools_restore_their_sockets_and_still_share_one_server(daemon):
    keys = {"queues": {"default": 1, "heavy": 1}, "pools": {"heavy": {"queues": ["heavy"], "workers": 1}}}
    owner, client = embedded_daemon(daemon, args=("--pool", "default"), **keys)
    heavy = daemon(env=IN_PROJECT, args=("--pool", "heavy"))
    heavy.directory, heavy.config_path = owner.directory, owner.config_path
    heavy.start()
    with client:
        assert owner.run_command("queue", "pause", "heavy").returncode == 0
        task = client.enqueue("count", {}, queue="heavy")
    with paused(heavy.pid):
        delete(owner, owner.directory / ".chronosd")
    for pool, one in {"default": owner, "heavy": heavy}.items():
        wait_logged(one, RESTORED)
        assert pid_found_by(owner, "--pool", pool) == one.pid
    assert owner.run_command("reload", "--wait", "--pool", "heavy").returncode == 0
    wait_server(owner)
    assert owner.run_command("queue", "resume", "heavy").returncode == 0
    wait_until(lambda: heavy.ledger.ends()[task.id], what="the task from before the deletion")
    assert not list(owner.directory.glob(".chronosd/set-aside-*"))


@pytest.mark.slow
@pytest.mark.parametrize("deleted", [".chronosd-current", "releases/2/.chronosd"])
def test_release_directories_get_their_shared_directory_and_its_link_back(daemon, tmp_path, deleted):
    root = tmp_path / "shop"
    deploy(root, 1)
    one = daemon_in(daemon, root / "current", "chronos.yaml").start()
    second = deploy(root, 2)
    assert one.run_command("reload", "--wait").returncode == 0
    wait_until((second / ".chronosd").exists)
    with Client.from_config(second / "chronos.yaml", timeout=LONG_S) as client:
        task = client.enqueue("v", "VERSION", delay="1h")
    delete(one, root / "releases/1", root / deleted)
    wait_until(lambda: RESTORED in one.log_text(), what=str(one.log_path))
    wait_until((second / ".chronosd").exists)
    wait_server(one)
    assert call(second, "v2") == [2, 2, 2]
    third = deploy(root, 3)
    assert one.run_command("reload", "--wait").returncode == 0
    delete(one, second)
    wait_until((third / ".chronosd").exists)
    assert call(third, "v3") == [3, 3, 3]
    assert one.run_command("task", "show", task.id).returncode == 0
    assert [path.name for path in (root / "releases").iterdir()] == ["3"]


@pytest.mark.slow
def test_a_configured_socket_outlasts_the_release_that_it_was_created_in(daemon, tmp_path):
    root, more = tmp_path / "shop", "control_socket: ctl.sock\n"
    release = deploy(root, 1, more)
    one = daemon_in(daemon, root / "current", "chronos.yaml").start()
    for number in (2, 3):
        previous, release = release, deploy(root, number, more)
        wait_until(Path(release, "ctl.sock").exists)
        assert one.run_command("reload", "--wait").returncode == 0
        delete(one, previous)
        wait_until(Path(release, "ctl.sock").exists, what=str(one.log_path))
        assert pid_found_by(one) == one.pid
