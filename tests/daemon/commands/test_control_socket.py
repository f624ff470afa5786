"""The control socket and the commands on it: for the owner alone, whatever the daemon is busy with."""

import contextlib
import json
import os
import signal
import socket
import stat
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from chronosd import Client
from chronosd.config.paths import CONTROL_SOCKET, socket_address
from tests.support.apps.idle_threads import leave_idle_threads
from tests.support.daemons.daemon import ROOT, Daemon, MakeDaemon
from tests.support.daemons.reloading import dummy, plan
from tests.support.interfaces.scrape import address, get
from tests.support.processes import paused, wait_gone
from tests.support.waiting import LONG_S, PROMPT_S, TOLERANCE, wait_until


@pytest.fixture
def one(tmp_path: Path, redis_url: str, namespace: str) -> Iterator[Daemon]:
    """A supervisor over two dummies, running."""
    with dummy(tmp_path / "d", redis_url, namespace, workers=2) as made:
        yield made.start()


def place(one: Daemon) -> Path:
    return one.runtime_dir / CONTROL_SOCKET


def connect(one: Daemon) -> socket.socket:
    line = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    with socket_address(place(one)) as address:
        line.connect(address)
    line.settimeout(20)
    return line


def said(line: socket.socket) -> dict[str, Any]:
    text = b""
    while part := line.recv(65536):
        text += part
    answer: dict[str, Any] = json.loads(text)
    return answer


def command(one: Daemon, *words: str) -> subprocess.CompletedProcess[str]:
    return one.run_command(*words, "-c", str(one.config_path))


# -- who gets in, and what they may send ---------------------------------------------------------------


def test_only_the_owner_can_open_it(one: Daemon) -> None:
    status = place(one).stat()
    assert stat.S_ISSOCK(status.st_mode)
    assert stat.S_IMODE(status.st_mode) == 0o600
    assert status.st_uid == os.geteuid()
    assert stat.S_IMODE(place(one).parent.stat().st_mode) == 0o700


@pytest.mark.root
def test_another_user_is_refused_even_where_the_modes_let_them_through(one: Daemon) -> None:
    path = place(one)
    folder = path.parent
    while folder != Path("/tmp") and folder != Path("/"):
        folder.chmod(0o755)
        folder = folder.parent
    path.chmod(0o666)
    ask = "import socket,sys,os\nos.setuid(65534)\ns=socket.socket(socket.AF_UNIX)\ns.connect(sys.argv[1])\n"
    ask += 's.sendall(b\'{"command":"status"}\\n\')\nsys.stdout.buffer.write(s.recv(100))\n'
    done = subprocess.run(
        [sys.executable, "-c", ask, str(path)], capture_output=True, check=False, timeout=LONG_S
    )
    assert done.stdout == b""
    assert one.ask("status")["ok"]


def test_a_directory_too_long_for_a_socket_has_it_all_the_same(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    """It was in a directory under /tmp whose name another user could compute, and make first."""
    with dummy(tmp_path / ("long" * 30), redis_url, namespace) as made:
        made.start()
        assert place(made).is_socket()
        assert command(made, "status").returncode == 0
        assert command(made, "stop", "--wait").returncode == 0
        assert not place(made).exists()


WRONG = [
    (b"nonsense\n", "not a JSON object"),
    (b"[1]\n", "not a JSON object"),
    (b"\xff\xfe\n", "not a JSON object"),
    (b"\n", "not a JSON object"),
    (b"{}\n", "unknown command; valid commands: status, reload,"),
    (b'{"command": "launch"}\n', "unknown command"),
    (b'{"command": ["status"]}\n', "unknown command"),
    (b'{"command": "scale"}\n', "count must be"),
    (b'{"command": "scale", "count": 0}\n', "count must be"),
    (b'{"command": "scale", "count": true}\n', "count must be"),
    (b'{"command": "scale", "count": 1025}\n', "count must be"),
    (b'{"command": "status", "config": "/etc/other.yaml"}\n', "this daemon runs"),
    (b"x" * 20_000, "too long"),
]


def test_what_is_no_request_is_answered_with_one_line(one: Daemon) -> None:
    for sent, error in WRONG:
        with connect(one) as line:
            line.sendall(sent)
            answer = said(line)
        assert not answer["ok"]
        assert error in answer["error"]
    assert one.ask("status")["target"] == 2


def test_a_request_may_come_in_pieces_and_its_sender_may_say_that_no_more_follows(one: Daemon) -> None:
    with connect(one) as line:
        for piece in (b'{"comm', b'and": "rel', b'oad", "wait": true}', b"\n"):
            line.sendall(piece)
            time.sleep(0.01)
        line.shutdown(socket.SHUT_WR)
        assert said(line)["ok"]


def test_clients_that_say_nothing_or_take_nothing_hold_nobody_and_are_dropped(one: Daemon) -> None:
    with contextlib.ExitStack() as stack:
        mute = [stack.enter_context(connect(one)) for _ in range(80)]
        for line in mute[:40]:
            with contextlib.suppress(OSError):
                line.sendall(b'{"command": ')
        os.kill(one.worker_pids()[0], signal.SIGKILL)
        one.wait_workers(2)
        wait_until(lambda: _answers(one), what="an answer once the mute ones are dropped")
        for line in mute:
            with contextlib.suppress(ConnectionResetError):
                assert line.recv(100) == b""
    assert one.stop() == 0


def _answers(one: Daemon) -> bool:
    try:
        return bool(one.ask("status")["ok"])
    except OSError, AssertionError:
        return False


def test_it_answers_while_redis_is_mute(daemon: MakeDaemon, fresh_server: Any) -> None:
    one = daemon(workers=1, redis_url=fresh_server.url).start()
    with paused(fresh_server.pid):
        wait_until(lambda: one.ask("status")["redis"]["error"], what="redis away")
        for _ in range(5):
            began_at = time.monotonic()
            assert one.ask("status")["ready"] == 1
            assert time.monotonic() - began_at < TOLERANCE * 2
    wait_until(lambda: one.ask("status")["redis"]["reached"], what="redis back")


# -- where it is ----------------------------------------------------------------------------------------


def test_a_socket_that_a_killed_daemon_left_is_taken_over_and_a_stopped_one_leaves_none(one: Daemon) -> None:
    one.kill()
    assert place(one).is_socket()
    refused = command(one, "status")
    assert refused.returncode == 1
    assert refused.stderr.startswith("chronosd: no running daemon found (tried ")
    assert len(refused.stderr.splitlines()) == 1
    one.start()
    assert one.ask("status")["pid"] == one.pid
    assert one.stop() == 0
    assert not place(one).exists()


def test_a_second_daemon_of_the_same_file_is_refused_with_one_line(one: Daemon) -> None:
    second = subprocess.run(
        [sys.executable, "-m", "tests.support.daemons.dummy", "-c", str(one.config_path)],
        env={**os.environ, "RUNTIME_DIRECTORY": str(one.runtime_dir), "PYTHONPATH": str(ROOT)},
        cwd=one.directory,
        capture_output=True,
        text=True,
        check=False,
        timeout=LONG_S,
    )
    assert second.returncode == 1
    stop = f"chronosd stop -c {one.config_path}"
    assert f"already running (pid {one.pid}); stop it with `{stop}`" in second.stderr
    assert one.ask("status")["pid"] == one.pid, "the first is not disturbed"


def test_a_configured_place_is_used_and_a_file_there_is_not_deleted(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, control_socket="c.sock") as one:
        precious = one.directory / "c.sock"
        precious.write_text("precious")
        one.start(wait=False)
        assert one.wait(LONG_S) == 1
        assert precious.read_text() == "precious"
        assert "cannot start" in one.log_text()
        precious.unlink()
        one.start()
        done = command(one, "status", "--json")
        assert json.loads(done.stdout)["pid"] == one.pid
        assert one.stop() == 0


def test_the_daemon_of_a_broken_file_is_found_all_the_same(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, control_socket="c.sock") as one:
        one.start()
        one.config_path.write_text("control_socket: 'c.sock'  # here\nqueues: [a\n")
        assert command(one, "status").returncode == 0
        assert command(one, "reload", "--wait").returncode == 78


# -- the commands ----------------------------------------------------------------------------------------


def test_status_is_a_document_for_programs_and_lines_for_people(one: Daemon) -> None:
    document = json.loads(command(one, "status", "--json").stdout)
    assert document["state"] == "running"
    assert (document["ready"], document["target"], document["pid"]) == (2, 2, one.pid)
    assert [worker["index"] for worker in document["workers"]] == [0, 1]
    assert all(worker["rss_bytes"] > 1_000_000 for worker in document["workers"])
    shown = command(one, "status").stdout
    assert "2 of 2 workers running" in shown
    assert str(one.worker_pids()[0]) in shown


def test_scale_sets_the_number_and_refuses_what_is_none(one: Daemon) -> None:
    assert command(one, "scale", "4").returncode == 0
    one.wait_workers(4)
    assert command(one, "scale", "1").returncode == 0
    one.wait_workers(1)
    for wrong in ("0", "1025", "many", "-1"):
        done = command(one, "scale", wrong)
        assert done.returncode == 2, wrong
        assert len(done.stderr.splitlines()) == 1
    answer = {"ok": True, "target": 2, "before": 1}
    assert json.loads(command(one, "scale", "2", "--json").stdout) == answer


def test_commands_say_what_they_did(one: Daemon) -> None:
    """`restart`, `reload` and `scale` printed nothing, so that people sent them again."""
    said = {
        "scale 3": "3 workers instead of 2",
        "scale 2": "2 workers instead of 3; surplus workers finish their tasks first",
        "restart --no-wait": "replacing 2 workers, one at a time",
        "restart": ": 2 new workers",
        "reload --no-wait": f"reload requested; see the result with `chronosd status -c {one.config_path}`",
        "reload": ": 2 new workers",
        "quiet": "fetching stopped",
        "resume": "fetching tasks again",
        "stop": "stopped",
    }
    for words, expected in said.items():
        done = command(one, *words.split())
        assert done.returncode == 0, done.stderr
        assert expected in done.stdout, words
        assert len(done.stdout.splitlines()) == 1, words


def test_a_restart_starts_a_worker_that_waits_after_crashes(daemon: MakeDaemon) -> None:
    """It reported a new worker while there was none, and left the next start to its delay."""
    keys = {"handlers": {"fine": "handlers:fine"}, "workers": 1}
    source = "import os\nif os.path.exists('broken'): import missing_module\ndef fine(task): pass"
    one = daemon(handlers=source, config=keys).start()
    (one.directory / "broken").touch()
    os.kill(one.worker_pids()[0], signal.SIGKILL)
    wait_until(lambda: "worker restart delayed" in one.log_path.read_text(), what="a delayed restart")
    wait_until(
        lambda: any("missing_module" in died.get("error", "") for died in one.log_records("worker died"))
    )
    done = command(one, "restart", "--wait")
    assert done.returncode == 78
    assert "No module named 'missing_module'" in done.stderr
    one.write_handlers("def fine(task): pass")
    done = command(one, "restart", "--wait")
    assert (done.returncode, done.stderr) == (0, "")
    assert len(one.worker_pids()) == 1


def test_quiet_and_resume(daemon: MakeDaemon, redis_url: str, namespace: str) -> None:
    one = daemon(workers=2).start()
    assert command(one, "quiet").returncode == 0
    wait_until(
        lambda: {worker["state"] for worker in one.ask("status")["workers"]} == {"quiet"},
        what="quiet workers",
    )
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        client.enqueue("count", {})
    assert one.ask("reload", wait=True)["ok"], "the next generation is as quiet"
    assert one.ask("status")["state"] == "quiet"
    assert one.ledger.starts() == {}
    assert command(one, "resume").returncode == 0
    wait_until(one.ledger.ends, what="the task")


def test_stacks_shows_where_every_worker_is_also_one_that_blocks(
    daemon: MakeDaemon, redis_url: str, namespace: str
) -> None:
    one = daemon(workers=2).start()
    with Client(redis_url, namespace=namespace, timeout=LONG_S) as client:
        task = client.enqueue("block", {"sleep": 90})
        wait_until(one.ledger.starts, what="a blocked loop")
        leave_idle_threads(one, client)
        thread = client.enqueue("sync", {"sleep": 90})
        client.enqueue("count", {"sleep": 90})
    wait_until(lambda: len(one.ledger.starts()) == 6, what="two that wait on the other worker")
    done = command(one, "stacks")
    assert done.returncode == 0, done.stderr
    assert "in block" in done.stdout
    assert f"  running block {task.id} in queue default" in done.stdout
    assert "in sync\n" in done.stdout
    assert "in count\n" in done.stdout
    assert "supervisor" not in done.stdout, "how the worker was forked is nobody's question"
    assert "Thread handler-" not in done.stdout, "threads that only wait are left out"
    found = json.loads(command(one, "stacks", "--json").stdout)
    assert sorted(worker["index"] for worker in found) == [0, 1]
    # the stack of a `def` handler had the title "Thread handler-1", among those of a hundred others
    alone = command(one, "stacks", thread.id).stdout
    assert f"Task {thread.id} of kind sync, in a thread (most recent call last):\n  File" in alone
    assert "in sync\n" in alone
    assert "in count\n" not in alone
    assert "chronosd/worker" not in alone, "only the handler's own frames"


def test_reload_and_restart_fail_with_code_that_cannot_be_imported(daemon: MakeDaemon) -> None:
    one = daemon(config={"handlers": {"idle": "handlers:idle"}}, handlers="def idle(task): ...").start()
    (one.directory / "handlers.py").write_text("import no_such_module")
    for verb in ("reload", "restart"):
        done = command(one, verb)
        assert (done.returncode, "no_such_module" in done.stderr) == (78, True), done.stderr


def test_a_stop_that_waits_outlasts_the_web_process_and_the_embedded_server(daemon: MakeDaemon) -> None:
    one = daemon(config={"redis": "embedded://"}, http={"listen": "127.0.0.1:0"}).start()
    assert get(address(one), "/livez")[0] == 200
    servers = [child for child in psutil.Process(one.pid).children() if child.name().endswith("-server")]
    children = [*one.children("worker"), *one.children("web"), *servers]
    assert len(children) == 3
    with connect(one) as line:
        line.settimeout(LONG_S)
        line.sendall(b'{"command": "stop", "wait": true}\n')
        assert line.recv(1) == b""
    assert [child for child in children if child.is_running()] == []
    assert one.wait() == 0


def test_stop_drains_and_waits_unless_told_otherwise(one: Daemon) -> None:
    workers = one.worker_pids()
    assert command(one, "stop", "--wait").returncode == 0
    assert one.wait(PROMPT_S) == 0
    wait_gone(workers)
    one.start()
    assert command(one, "stop", "--no-wait").stdout == "stopping\n"
    assert one.wait(LONG_S) == 0
    one.start()
    plan(one, "deaf")
    assert one.ask("restart", wait=True)["ok"]
    assert command(one, "stop", "--now").returncode == 0
    assert one.wait(PROMPT_S) == 0


def test_a_daemon_that_stops_says_so_to_who_wants_a_reload(
    tmp_path: Path, redis_url: str, namespace: str
) -> None:
    with dummy(tmp_path / "d", redis_url, namespace, "deaf", shutdown_timeout="8s", kill_grace="0s") as one:
        one.start()
        one.send(signal.SIGTERM)
        one.wait_notified("STOPPING=1")
        done = command(one, "reload", "--wait")
        assert (done.returncode, done.stderr) == (1, "the daemon is stopping\n")
        assert one.ask("status")["state"] == "stopping"
        assert one.wait(LONG_S) == 0


def test_without_a_daemon_every_command_says_so_in_one_line_with_1(tmp_path: Path) -> None:
    one = Daemon(tmp_path / "d", redis_url="redis://127.0.0.1:1/0", namespace="t")
    for words in (["status"], ["reload", "--wait"], ["scale", "2"], ["quiet"], ["stop"]):
        done = command(one, *words)
        assert done.returncode == 1, words
        assert done.stderr.startswith("chronosd: no running daemon found")
        assert len(done.stderr.splitlines()) == 1
