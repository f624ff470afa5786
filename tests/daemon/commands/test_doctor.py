"""``chronosd doctor`` beside real daemons: what it prints, and how it ends."""

import json
import os
import signal
import time
from collections.abc import Iterator
from typing import Any

import pytest
import redis as redis_py

from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.client.client import Client
from tests.support.daemons.daemon import Daemon, MakeDaemon
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until


@pytest.fixture
def sound(daemon: MakeDaemon, fresh_server: EmbeddedServer) -> Daemon:
    """A daemon on a server with an append-only file: nothing to be said of either."""
    return daemon(
        redis_url=fresh_server.url, workers=2, concurrency=8, retry={"base": "50ms", "cap": "100ms"}
    )


@pytest.fixture
def redis(fresh_server: EmbeddedServer) -> Iterator[redis_py.Redis]:
    with connect(fresh_server.url) as client:
        yield client


def doctor(daemon: Daemon, *words: str) -> tuple[int, list[str]]:
    done = daemon.run_command("doctor", "-c", str(daemon.config_path), *words)
    assert done.stderr == ""
    return done.returncode, done.stdout.splitlines()


@pytest.mark.slow
def test_under_load_there_is_nothing_to_say(sound: Daemon, fresh_server: EmbeddedServer) -> None:
    sound.start()
    with Client(fresh_server.url, namespace=sound.namespace, timeout=LONG_S) as client:
        client.enqueue_many([("count", {"sleep": 0.005, "fail": n % 3}) for n in range(3000)])
        code, lines = doctor(sound, "--deep")
    assert (code, len(lines)) == (0, 1), lines
    assert lines[0].endswith(": no errors")
    code, lines = doctor(sound)
    assert (code, len(lines)) == (0, 1), lines
    wait_until(lambda: len(sound.ledger.ends()) == 3000)
    assert doctor(sound, "--deep")[1][0].endswith("1 queue, 0 tasks: no errors")


def test_each_finding_is_a_line_with_its_remedy_and_errors_end_with_1(
    sound: Daemon, redis: redis_py.Redis, fresh_server: EmbeddedServer
) -> None:
    with Client(fresh_server.url, namespace=sound.namespace, timeout=LONG_S) as client:
        client.enqueue("count", {}, task_id="it's", delay="1h")
        client.enqueue("nobody:knows", {}, delay="1h")
    redis.zrem(f"{sound.namespace}:{{default}}:scheduled", "it's")
    sound.start()
    code, lines = doctor(sound, "--deep")
    assert code == 1
    error, warning, verdict = lines
    assert error.startswith("error: queue default: task it's: the task is lost: its state is scheduled, but")
    assert "XADD" in error
    assert warning.startswith("warning: queue default: 1 task is of kind 'nobody:knows'")
    assert verdict.endswith("1 queue, 2 tasks: 1 error, 1 warning")
    assert doctor(sound)[0] == 0, "that takes a look at every task"


def test_programs_are_told_in_json(
    sound: Daemon, redis: redis_py.Redis, fresh_server: EmbeddedServer
) -> None:
    with Client(fresh_server.url, namespace=sound.namespace, timeout=LONG_S) as client:
        client.enqueue("count", {}, task_id="a", delay="1h")
    redis.delete(f"{sound.namespace}:{{default}}:t:a")
    sound.start()
    code, lines = doctor(sound, "--deep", "--json")
    found: dict[str, Any] = json.loads("\n".join(lines))
    assert code == 1
    assert found["ok"] is False
    assert found["queues"] == ["default"]
    assert found["server"]["has_aof"] is True
    assert found["daemon"] == {
        "state": "running",
        "status": "2 of 2 workers running",
        "pid": sound.pid,
    }
    (finding,) = found["findings"]
    assert (finding["code"], finding["task_id"], finding["is_error"]) == ("no-task", "a", True)


def test_overdue_tasks_of_a_queue_that_nobody_serves_are_an_error(
    sound: Daemon, redis: redis_py.Redis, fresh_server: EmbeddedServer
) -> None:
    with Client(fresh_server.url, namespace=sound.namespace, timeout=LONG_S) as client:
        client.enqueue("count", {}, task_id="a", delay="1h")
    redis.zadd(f"{sound.namespace}:{{default}}:scheduled", {"a": time.time() - 60})
    code, lines = doctor(sound)
    assert code == 1
    assert lines[0].startswith("error: no running daemon found")
    assert "start a daemon" in lines[1]
    sound.start()
    wait_until(lambda: sound.ledger.ends()["a"])
    assert doctor(sound)[0] == 0


def test_two_daemons_that_would_take_over_each_others_tasks_are_told_apart(
    daemon: MakeDaemon, fresh_server: EmbeddedServer
) -> None:
    patient = daemon(redis_url=fresh_server.url).start()
    hasty = daemon(redis_url=fresh_server.url, recover_min_idle="25s").start()
    for one in (patient, hasty):
        code, lines = doctor(one)
        assert code == 1
        assert "recover_min_idle differs between daemons" in lines[0]


def test_a_server_that_does_not_answer_is_exit_code_3(daemon: MakeDaemon, tmp_path: Any) -> None:
    """It said no more than that, although the daemon could have been asked."""
    code, lines = doctor(daemon(redis_url=f"unix://{tmp_path}/absent.sock"), "--deep")
    assert code == 3
    assert lines[0].startswith(f"error: no answer from Redis at unix:{tmp_path}/absent.sock: No such file")
    assert lines[0].endswith(f"redis-cli -s {tmp_path}/absent.sock PING")
    assert lines[1].startswith("warning: no running daemon found for namespace")
    assert lines[2] == "server not checked: 1 error, 1 warning"


def test_it_fails_without_a_daemon_also_just_after_a_clean_stop(sound, fresh_server):
    def errors():
        found = []
        for target in ((), ("--redis", fresh_server.url, "--namespace", sound.namespace)):
            done = sound.run_command("doctor", "--json", *target)
            codes = [one["code"] for one in json.loads(done.stdout)["findings"] if one["is_error"]]
            found.append((done.returncode, codes))
        return found

    sound.start()
    assert errors() == [(0, [])] * 2
    assert sound.run_command("stop", "--wait").returncode == 0
    assert errors() == [(1, ["no-daemon"])] * 2


def test_without_redis_the_daemon_is_checked_all_the_same(
    sound: Daemon, fresh_server: EmbeddedServer
) -> None:
    sound.start()
    fresh_server.stop()
    wait_until(lambda: sound.ask("status")["redis"]["error"], what="the daemon notices")
    code, lines = doctor(sound)
    assert code == 3
    assert lines[0].startswith("error: the daemon has been unable to reach Redis for ")
    assert lines[-1] == "daemon running, server not checked: 2 errors"


def test_the_five_troubles_of_the_night_are_named_with_what_to_do(
    daemon: MakeDaemon, redis: redis_py.Redis, fresh_server: EmbeddedServer
) -> None:
    one = daemon(
        redis_url=fresh_server.url,
        workers=2,
        concurrency=4,
        queues={"default": 1, "reports": 1},
        max_crashes=2,
        retry={"base": "10ms", "cap": "20ms"},
    )
    redis.sadd(f"{one.namespace}:paused", "reports")
    one.start()
    with Client(fresh_server.url, namespace=one.namespace, timeout=LONG_S) as client:
        client.enqueue("count", {}, queue="reports")
        client.enqueue("nobody:knows", {}, delay="1h")
        poison = client.enqueue("die", {}).id
        wait_until(lambda: redis.zscore(f"{one.namespace}:{{default}}:archived", poison))
        one.wait_workers(2)
        blocks = client.enqueue("block", {"sleep": 600}).id
    used = int(redis.info("memory")["used_memory"])  # type: ignore[index]
    redis.config_set("maxmemory", int(used / 0.9))
    wait_until(lambda: any(w["beat_age_s"] > 3.2 for w in one.ask("status")["workers"]))

    code, lines = doctor(one)
    text = "\n".join(lines)
    assert code == 1, text
    for problem, remedy in [
        ("queue reports: the queue is paused: it holds 1 pending task", "chronosd queue resume reports"),
        (
            f"task {poison}: kind 'die' was running when its worker died: killed by signal 9",
            f"chronosd task show default {poison}",
        ),
        (f"task {blocks}: the event loop of worker", f"chronosd task cancel default {blocks} --force"),
        ("1 task is of kind 'nobody:knows', which has no handler here", "add the handler"),
        ("of maxmemory is in use", "CONFIG SET maxmemory"),
    ]:
        (line,) = [line for line in lines if problem in line] or [text]
        assert problem in line
        assert remedy in line
    assert "by a task of kind 'block'" in text
    assert lines[0].startswith("error: queue default: task")


def test_a_daemon_whose_worker_was_stopped_is_no_sound_one(
    daemon: MakeDaemon, fresh_server: EmbeddedServer
) -> None:
    one = daemon(redis_url=fresh_server.url, workers=1).start()
    (pid,) = one.worker_pids()
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: one.ask("status")["workers"][0]["beat_age_s"] > 3.2)
    code, lines = doctor(one)
    assert code == 1
    assert f"worker 0 (pid {pid}) has been blocked" in lines[0]
    assert f"kill -CONT {pid}" in lines[0]
    os.kill(pid, signal.SIGCONT)


@pytest.mark.root
def test_a_daemon_of_another_user_in_an_open_directory_is_not_asked_and_the_rest_is_checked(
    sound: Daemon,
) -> None:
    """As root beside a daemon of another user in a volume that all can write to, `doctor` and `top` ended
    before they had looked at Redis, and no command said what to do."""
    sound.start()
    sound.runtime_dir.chmod(0o777)
    os.chown(sound.runtime_dir / "control.sock", 12345, 12345)
    advice = "if your daemon runs as that user, run this program as the same user"
    code, lines = doctor(sound)
    assert (code, len(lines)) == (0, 2), lines
    assert lines[0].startswith("warning: the daemon was not checked; refusing to connect to ")
    assert lines[0].endswith(advice)
    assert lines[1].startswith("server ")
    top = sound.run_command("top", "--once", "-c", str(sound.config_path))
    assert (top.returncode, top.stderr) == (0, "")
    assert "default " in top.stdout
    status = sound.run_command("status", "-c", str(sound.config_path))
    assert (status.returncode, status.stdout) == (1, "")
    assert advice in " ".join(status.stderr.split())
