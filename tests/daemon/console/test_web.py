"""The web process of a real daemon: serving, killed, moved by a reload, and no error of it the daemon's."""

import contextlib
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import psutil
import pytest
import redis as redis_py

from chronosd import Client
from chronosd.broker.embedded.server import EmbeddedServer
from tests.support.daemons.daemon import MakeDaemon
from tests.support.interfaces.scrape import address, get, scrape, total
from tests.support.processes import wait_gone
from tests.support.servers.plain_client import connect
from tests.support.servers.proxy import Proxy
from tests.support.waiting import LONG_S, wait_until

ANYWHERE: dict[str, Any] = {"listen": "127.0.0.1:0"}


def test_health_metrics_and_dashboard_of_a_daemon_at_work(daemon: MakeDaemon, client: Client) -> None:
    one = daemon(http=ANYWHERE, queues={"default": 1, "idle": 1}).start()
    where = address(one)
    wait_until(lambda: get(where, "/readyz") == (200, "ok\n"), what="readiness")
    assert get(where, "/livez") == (200, "ok\n")
    client.enqueue_many([("noop", {})] * 50 + [("wrong", {})] * 3 + [("nobody:has:this", {})] * 2)
    client.enqueue("noop", {}, queue="elsewhere")
    processed = "chronos_tasks_processed_total"

    def arrived() -> bool:
        series = scrape(where)
        return (
            total(series, processed, queue="default", kind="noop", outcome="succeeded") == 50
            and total(series, processed, queue="default", kind="wrong", outcome="archived") == 3
            and total(series, processed, queue="default", kind="other", outcome="postponed") == 2
            and total(series, "chronos_task_duration_seconds_count", kind="noop") == 50
            and total(series, "chronos_task_latency_seconds_count", queue="default") == 53
            and total(series, "chronos_queue_tasks", queue="default", state="archived") == 3
            and total(series, "chronos_queue_unserved", queue="elsewhere") == 1
            and total(series, "chronos_queue_unserved", queue="idle") == 0
        )

    wait_until(arrived, what="the counts")
    series = scrape(where)
    assert total(series, "chronos_redis_up") == 1
    assert total(series, "chronos_workers", state="ready") == 1
    assert total(series, "chronos_worker_rss_bytes", worker="0") > 1 << 20
    status, text = get(where, "/")
    assert status == 200
    assert "nobody:has:this" not in text  # a kind that nobody handles is no label
    assert "not served by any daemon" in text


@pytest.mark.promtool
def test_prometheus_itself_has_nothing_to_say_of_the_metrics(daemon: MakeDaemon, client: Client) -> None:
    one = daemon(http=ANYWHERE).start()
    where = address(one)
    client.enqueue_many([("noop", {}), ("wrong", {})])
    ended = "chronos_tasks_processed_total"
    wait_until(lambda: total(scrape(where), ended, queue="default") == 2, what="the counts")
    _, text = get(where, "/metrics")
    linted = subprocess.run(
        ["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False
    )
    assert (linted.returncode, linted.stdout) == (0, ""), linted.stdout + linted.stderr


def test_connections_on_which_nothing_is_asked_keep_nobody_out(daemon: MakeDaemon) -> None:
    """While 200 were open, ``/livez`` said 503: a liveness probe would have restarted a healthy daemon."""
    one = daemon(http=ANYWHERE).start()
    where = address(one)
    wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")
    host, _, port = where.rpartition(":")
    with contextlib.ExitStack() as open_:
        for number in range(500):
            line = open_.enter_context(socket.create_connection((host, int(port))))
            line.sendall((b"", b"GET /livez", b"GET /livez HTTP/1.1\r\nhost: x\r\nx: ")[number % 3])
            if number % 50 == 49:
                assert get(where, "/livez") == (200, "ok\n")
        (web,) = one.children("web")
        wait_until(lambda: 150 < connected(web) <= 200, what="the oldest of them closed")
    assert one.stop() == 0


@pytest.mark.parametrize("others_ask", [False, True])
def test_a_connection_in_use_stays_open_while_others_are_closed(daemon: MakeDaemon, others_ask: bool) -> None:
    """With more than 200 connections the oldest was closed: a scraper that keeps its connection lost it."""
    one = daemon(http=ANYWHERE).start()
    where = address(one)
    wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")

    def ask(line: HTTPConnection) -> None:
        line.request("GET", "/livez")
        assert line.getresponse().read() == b"ok\n"

    with contextlib.ExitStack() as open_:
        scraper, *others = [
            open_.enter_context(contextlib.closing(HTTPConnection(where))) for _ in range(401)
        ]
        ask(scraper)
        kept = scraper.sock
        for number, other in enumerate(others):
            other.connect()
            if others_ask:
                ask(other)
            if number % 50 == 49:
                ask(scraper)
        assert scraper.sock is kept, "not connected again"


def test_a_web_process_that_is_killed_is_replaced_and_its_port_lost_to_nobody(daemon: MakeDaemon) -> None:
    one = daemon(http=ANYWHERE).start()
    where = address(one)
    wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")
    for _ in range(2):
        (web,) = wait_until(lambda: one.children("web"), what="a web process")
        os.kill(web.pid, signal.SIGKILL)
        assert get(where, "/livez", timeout_s=LONG_S) == (200, "ok\n")
    assert one.stop() == 0
    with socket.socket() as free:
        free.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # connections may linger, nobody listens
        host, _, port = where.rpartition(":")
        free.bind((host, int(port)))


def test_the_web_process_minds_its_supervisor_alone_and_goes_with_it(daemon: MakeDaemon) -> None:
    one = daemon(http=ANYWHERE).start()
    where = address(one)
    assert get(where, "/livez")[0] == 200
    (web,) = one.children("web")
    for signum in (signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGTSTP):
        web.send_signal(signum)
    assert get(where, "/livez")[0] == 200
    assert [child.pid for child in one.children("web")] == [web.pid]
    own = {fd.path for fd in web.open_files()}
    assert not any(path.endswith(".board") for path in own), own
    assert listening(web) == 1
    assert listening(one.children("worker")[0]) == 0
    others = [child.pid for child in one.children()]
    one.send(signal.SIGKILL)
    one.wait()
    wait_gone(others)


def tcp_states(process: psutil.Process) -> list[str]:
    connections = getattr(process, "net_connections", None) or process.connections  # its name before psutil 6
    return [connection.status for connection in connections("tcp")]


def connected(process: psutil.Process) -> int:
    return tcp_states(process).count(psutil.CONN_ESTABLISHED)


def listening(process: psutil.Process) -> int:
    return tcp_states(process).count(psutil.CONN_LISTEN)


def test_a_port_that_is_taken_ends_the_start_with_one_line(daemon: MakeDaemon) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        taken = f"127.0.0.1:{other.getsockname()[1]}"
        one = daemon(http={"listen": taken}).start(wait=False)
        assert one.wait() == 1
    (record,) = one.log_records("cannot start")
    assert record["error"].endswith(f"http.listen: cannot listen on {taken}: Address already in use")


def test_a_reload_starts_moves_and_stops_it_and_fails_for_a_taken_port(daemon: MakeDaemon) -> None:
    one = daemon().start()
    assert one.children("web") == []

    def reload(http: dict[str, Any] | None) -> None:
        one.write_config({} if http is None else {"http": http})
        assert one.ask("reload", wait=True)["ok"]

    reload(ANYWHERE)
    first = address(one)
    assert get(first, "/livez")[0] == 200
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        taken = {"listen": f"127.0.0.1:{other.getsockname()[1]}"}
        one.write_config({"http": taken, "workers": 2})
        done = one.run_command("reload", "--wait")
        assert (done.returncode, one.ask("status")["target"]) == (78, 1)
        assert f"http.listen: cannot listen on {taken['listen']}: Address already in use" in done.stderr
        reload({"listen": first.replace("127.0.0.1", "localhost")})  # its own port is not taken
        assert get(first, "/livez")[0] == 200
    reload({"listen": "localhost:0"})
    second = wait_until(lambda: (found := address(one)) != first and found, what="another address")
    assert get(second, "/readyz")[0] == 200
    reload(None)
    wait_until(lambda: one.children("web") == [], what="the web process gone")
    assert one.log_records("web process is down") == []
    assert one.stop() == 0


def test_while_redis_is_away_it_lives_and_is_not_ready(daemon: MakeDaemon, proxy: Proxy) -> None:
    one = daemon(http=ANYWHERE, redis_url=proxy.url).start()
    where = address(one)
    wait_until(lambda: total(scrape(where), "chronos_redis_up") == 1, what="redis")
    proxy.mode = "refuse"
    _, text = wait_until(lambda: (found := get(where, "/readyz"))[0] == 503 and found, what="no readiness")
    assert text.startswith("redis unavailable: ")
    assert get(where, "/livez") == (200, "ok\n")
    assert total(scrape(where), "chronos_redis_up") == 0
    assert get(where, "/")[0] == 200
    proxy.mode = "pass"
    wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")


Refusal = Callable[[redis_py.Redis], Callable[[], Any]]
"""Has a server refuse every write; returns what ends that."""


def full(redis: redis_py.Redis) -> Callable[[], Any]:
    redis.config_set("maxmemory", 1)
    return lambda: redis.config_set("maxmemory", 0)


def unable_to_persist(redis: redis_py.Redis) -> Callable[[], Any]:
    dump = Path(redis.config_get("dir")["dir"]) / redis.config_get("dbfilename")["dbfilename"]
    dump.mkdir()
    redis.config_set("save", "3600 1")
    redis.bgsave()
    wait_until(lambda: redis.info("persistence")["rdb_last_bgsave_status"] != "ok", what="a failed dump")
    return lambda: redis.config_set("save", "")


def demoted(redis: redis_py.Redis) -> Callable[[], Any]:
    redis.replicaof("127.0.0.1", 1)
    return lambda: redis.replicaof("NO", "ONE")


@pytest.mark.parametrize(
    ("begin", "reason"),
    [
        (full, "redis refuses writes: OOM "),
        (unable_to_persist, "redis refuses writes: MISCONF "),
        (demoted, "redis unavailable: READONLY "),
    ],
    ids=["full", "unable to persist", "demoted"],
)
def test_while_redis_answers_and_takes_no_writes_it_lives_and_is_not_ready(
    daemon: MakeDaemon, fresh_server: EmbeddedServer, begin: Refusal, reason: str
) -> None:
    """It said that it was ready although nothing could be enqueued. Of a server that had become a replica it
    said so now and then, for it reached it 17 times a second, each time with a child and two lines of log."""
    one = daemon(http=ANYWHERE, redis_url=fresh_server.url).start()
    where = address(one)
    with connect(fresh_server.url) as redis:
        wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")
        end = begin(redis)
        _, text = wait_until(
            lambda: (found := get(where, "/readyz"))[0] == 503 and found, what="no readiness"
        )
        assert text.startswith(reason), text
        assert text.count("\n") == 1
        assert get(where, "/livez") == (200, "ok\n")
        assert total(scrape(where), "chronos_redis_up") == 0
        assert reason in one.ask("status")["status"]
        said = one.run_command("doctor", "-c", str(one.config_path)).stdout
        assert reason.split(": ")[1] in said, said
        until = time.monotonic() + 2.5  # a change of status reaches the page within a second
        while time.monotonic() < until:
            assert get(where, "/readyz")[0] == 503, "it is over when it is over"
            time.sleep(0.02)
        end()
        wait_until(lambda: get(where, "/readyz")[0] == 200, what="readiness")
        redis_now = one.ask("status")["redis"]
        assert (redis_now["reached"], redis_now["error"], redis_now["away_s"]) == (True, "", None)
    assert len(one.log_records("redis unavailable")) <= 3
    assert one.stop() == 0


def test_a_key_of_the_wrong_type_in_one_queue_is_no_want_of_readiness(
    daemon: MakeDaemon, redis: redis_py.Redis, namespace: str
) -> None:
    redis.set(f"{namespace}:{{bad}}:stream", "not a stream")
    one = daemon(http=ANYWHERE, queues={"default": 1, "bad": 1}).start()
    wait_until(lambda: one.maintenance_errors(), what="the trouble of that queue")
    where = address(one)
    wait_until(lambda: get(where, "/readyz") == (200, "ok\n"), what="readiness")
    assert one.ask("status")["redis"]["error"] == ""


def test_the_console_sleeps_between_requests_and_still_dates_its_responses(daemon):
    one = daemon(http=ANYWHERE | {"console": True}).start()
    where = address(one)
    assert get(where, "/livez")[0] == 200
    [web] = one.children("web")

    def has_slept():
        before = web.num_ctx_switches()
        time.sleep(2.5)
        return web.num_ctx_switches() == before

    wait_until(has_slept, what="a web process without wake-ups")
    asked_at = int(time.time())
    with contextlib.closing(HTTPConnection(where, timeout=LONG_S)) as connection:
        connection.request("GET", "/livez")
        [date] = connection.getresponse().headers.get_all("date")
    assert asked_at <= parsedate_to_datetime(date).timestamp() <= time.time()


@pytest.mark.parametrize("signum", [signal.SIGHUP, signal.SIGTERM], ids=["reload", "stop"])
def test_the_first_request_gets_a_page_while_a_reload_or_a_stop_waits_for_a_task(daemon, client, signum):
    one = daemon(http=ANYWHERE | {"console": True}, overlap_workers=False, shutdown_timeout=LONG_S).start()
    client.enqueue("count", {"until": "go"})
    wait_until(one.ledger.starts)
    one.send(signum)
    wait_until(lambda: not one.ask("status")["ready"], what="the drain")
    assert one.children("web") == []
    status, text = get(address(one), "/")
    assert (status, "chronosd console" in text) == (200, True)
    (one.directory / "go").touch()


def test_reloads_close_and_reopen_a_port_that_has_had_no_visit(daemon):
    one = daemon(http=ANYWHERE).start()
    for keys in ({}, {"http": ANYWHERE}):
        one.write_config(keys)
        assert one.ask("reload", wait=True)["ok"]
    assert get(one.ask("status")["http"], "/livez") == (200, "ok\n")  # the log names it only later
