"""What the server's errors mean: each is caused on a real server, and sorted into what to do about it."""

import gc
import os
import socket
import threading
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import redis as redis_py

from chronosd.broker.commands import Command, call, redis_command
from chronosd.broker.connection.probe import probe
from chronosd.broker.connection.replies import classify
from chronosd.broker.connection.sync_runner import SyncRunner
from chronosd.broker.connection.target import no_answer, parse
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.broker.tasks import consume, enqueue, finish, maintenance, settle
from chronosd.broker.tasks.decide import Action, Death, Policy
from chronosd.broker.tasks.finish import Archived, Completed, Retained, Retried
from chronosd.errors import BrokerError, BrokerRefused, BrokerUnavailable, ConfigError, ErrorClass
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

SHA = "b1946ac92492d2347c6235b4d2611184b1946ac9"


@pytest.mark.parametrize(
    ("message", "trouble"),
    [
        ("LOADING Redis is loading the dataset in memory", ErrorClass.RETRY),
        (
            "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.",
            ErrorClass.RETRY,
        ),
        ("TRYAGAIN Multiple keys request during rehashing of slot", ErrorClass.RETRY),
        ("CLUSTERDOWN The cluster is down", ErrorClass.RETRY),
        ("NOSCRIPT No matching script. Please use EVAL.", ErrorClass.RETRY),
        ("READONLY You can't write against a read only replica.", ErrorClass.RECONNECT),
        (
            f"READONLY You can't write against a read only replica. script: {SHA}, on @user_script:9.",
            ErrorClass.RECONNECT,
        ),
        (
            f"ERR Error running script (call to f_{SHA}): @user_script:9: @user_script: 9: "
            "-READONLY You can't write against a read only replica.",
            ErrorClass.RECONNECT,
        ),
        ("@user_script: 5: -READONLY You can't write against a read only replica.", ErrorClass.RECONNECT),
        ("UNBLOCKED force unblock from blocking operation, instance state changed", ErrorClass.RECONNECT),
        ("UNBLOCKED the stream key no longer exists", ErrorClass.RECREATE),
        (
            "NOGROUP No such key 'k' or consumer group 'chronos' in XREADGROUP with GROUP option",
            ErrorClass.RECREATE,
        ),
        (
            f"ERR Error running script (call to f_{SHA}): @user_script:9: "
            "NOGROUP No such key 'k' or consumer group 'chronos' in XREADGROUP with GROUP option",
            ErrorClass.RECREATE,
        ),
        ("OOM command not allowed when used memory > 'maxmemory'.", ErrorClass.OPERATOR),
        (
            "OOM command not allowed when used memory > 'maxmemory'. script: on @user_script:9.",
            ErrorClass.OPERATOR,
        ),
        ("NOPERM User w has no permissions to access the ' LOADING: MOVED' key", ErrorClass.OPERATOR),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", ErrorClass.OPERATOR),
        ("NOREPLICAS Not enough good replicas to write.", ErrorClass.RECONNECT),
        ("MISCONF Redis is configured to save RDB snapshots, but is unable to persist", ErrorClass.OPERATOR),
        ("BUSYGROUP Consumer Group name already exists", ErrorClass.OPERATOR),
        ("ERR unknown command 'LOADING'", ErrorClass.OPERATOR),
        ("", ErrorClass.OPERATOR),
    ],
)
def test_an_error_is_sorted_by_its_code_wherever_servers_put_it(message: str, trouble: ErrorClass) -> None:
    found = classify(message)
    assert found.trouble is trouble
    assert isinstance(found, BrokerUnavailable) is (trouble in (ErrorClass.RETRY, ErrorClass.RECONNECT))
    assert message.count(str(found)) == 1
    assert "user_script" not in str(found), "one outage would look like several"


@pytest.fixture
def fresh(fresh_bench: Bench) -> Iterator[Bench]:
    fresh_bench.group()
    yield fresh_bench
    fresh_bench.redis.config_set("maxmemory", 0)


def every_command(bench: Bench) -> list[Command[Any]]:
    """A command of each script that writes."""
    queue, message = bench.queue, bench.message("a", retention=9)
    return [
        enqueue.enqueue(queue, [bench.new("new")]),
        consume.create_group(bench.namespace.queue("another")),
        consume.fetch(queue, "c1", 1),
        finish.complete(queue, [Completed(b"1-1", "a")]),
        finish.retain(queue, [Retained(b"1-1", message)]),
        finish.retry(queue, [Retried(b"1-1", "a", message, 1)]),
        finish.archive(queue, [Archived(b"1-1", "a", message)]),
        finish.requeue(queue, [finish.Requeued(b"1-1", "a")]),
        finish.archive_undecodable(queue, b"1-1", message),
        maintenance.drop_consumer(queue, "c1"),
    ]


def test_a_demoted_server_says_so_from_inside_every_script(fresh: Bench) -> None:
    fresh.redis.xgroup_createconsumer(fresh.queue.stream, "chronos", "c1")
    fresh.redis.execute_command("REPLICAOF", "127.0.0.1", "1")
    for result in fresh.runner.run_many(every_command(fresh)):
        assert isinstance(result, BrokerUnavailable), result
        assert result.trouble is ErrorClass.RECONNECT
    fresh.redis.execute_command("REPLICAOF", "NO", "ONE")
    assert fresh.run(enqueue.enqueue(fresh.queue, [fresh.new("a")])) == ["pending"]


def test_a_full_server_refuses_new_tasks_and_lets_every_other_task_run_and_end(fresh: Bench) -> None:
    ends = ["complete", "retain", "retry", "archive", "release", "settle"]
    fresh.add(*ends, retention=60)
    runs = {run.task_id: run.entry for run in fresh.fetch()}
    fresh.add("waiting")
    fresh.add("blocked")
    fresh.add("due", delay_ms=1)
    waiting = fresh.block("c1")
    (again,) = fresh.run(finish.requeue(fresh.queue, [finish.Requeued(waiting, "waiting")])) or [b""]
    assert again == b""
    delivered = fresh.block("c1")
    fresh.redis.config_set("maxmemory", 1)
    with pytest.raises(BrokerRefused, match="OOM") as caught:
        fresh.run(enqueue.enqueue(fresh.queue, [fresh.new("new")]))
    assert caught.value.trouble is ErrorClass.OPERATOR
    message = fresh.message
    queue = fresh.queue
    assert fresh.runner.run_many(
        [
            finish.complete(queue, [Completed(runs["complete"], "complete")]),
            finish.retain(queue, [Retained(runs["retain"], message("retain", retention=60))]),
            finish.retry(queue, [Retried(runs["retry"], "retry", message("retry"), 60)]),
            finish.archive(queue, [Archived(runs["archive"], "archive", message("archive"))]),
            finish.requeue(queue, [finish.Requeued(runs["release"], "release")]),
        ]
    ) == [[], [], [], [], []]
    assert [run.task_id for run in fresh.fetch(count=0, delivered=[delivered])] == ["blocked"]
    death, policy = Death("killed", "w"), Policy(3, lambda kind, retried: 1.0)
    fates = {(queue.name, runs["settle"].decode()): Action.CHARGE}
    found = fresh.runner.drive(settle.settle({queue.name: queue}, "c1", fates, Action.REQUEUE, death, policy))
    assert (found.retried, found.requeued, found.errors) == (1, 1, {})
    wait_until(lambda: fresh.forward().moved, what="the delayed task")
    assert {run.task_id for run in fresh.fetch("c2")} == {"waiting", "blocked", "release", "settle", "due"}
    fresh.look().check()


def test_a_loading_server_asks_for_patience(fresh: Bench, fresh_server: EmbeddedServer) -> None:
    # microseconds a key; servers look at their clients every few bytes or, before 7.0, every 2 MiB
    fresh.redis.config_set("key-load-delay", "5000")
    try:
        fresh.redis.config_set("loading-process-events-interval-bytes", "1024")
    except redis_py.ResponseError:
        fresh.redis.mset({f"large{i}": os.urandom(1 << 20) for i in range(20)})
    fresh.redis.mset({f"filler{i}": os.urandom(100).hex() for i in range(150)})
    with connect(fresh_server.url) as reloading:
        reloading.connection_pool.connection_kwargs["socket_timeout"] = 60
        thread = threading.Thread(target=lambda: reloading.execute_command("DEBUG", "RELOAD"))
        thread.start()
        try:
            seen: list[BrokerError] = []

            def loading() -> bool:
                try:
                    fresh.run(enqueue.enqueue(fresh.queue, [fresh.new("a")]))
                except BrokerError as error:
                    seen.append(error)
                return bool(seen)

            wait_until(loading, what="LOADING")
        finally:
            thread.join()
    assert isinstance(seen[0], BrokerUnavailable)
    assert seen[0].trouble is ErrorClass.RETRY
    assert not seen[0].maybe_enqueued


def test_after_a_flushall_the_group_is_missed_and_can_be_made_again(fresh: Bench) -> None:
    run = fresh.take("a")
    fresh.redis.flushall()
    commands = [
        consume.fetch(fresh.queue, "c1", 1),
        consume.block([fresh.queue], "c1", 1),
        consume.not_owned(fresh.queue, "c1", [run.entry]),
        maintenance.renew_leases(fresh.queue, "c1", [run.entry.decode()]),
        settle.read_pending(fresh.queue, "c1"),
        maintenance.drop_consumer(fresh.queue, "c1"),
    ]
    for result in fresh.runner.run_many(commands):
        assert isinstance(result, BrokerRefused), result
        assert result.trouble is ErrorClass.RECREATE
    assert fresh.done(run) == [run.entry]
    fresh.add("b")
    fresh.group()
    assert [found.task_id for found in fresh.fetch()] == ["b"]


def test_scripts_that_the_server_forgot_are_loaded_again_in_the_middle_of_batches(fresh: Bench) -> None:
    for _ in range(3):
        fresh.redis.script_flush()
        fresh.add("a", "b")
        runs = fresh.fetch()
        fresh.redis.script_flush()
        results = fresh.runner.run_many(
            [
                finish.complete(fresh.queue, [Completed(runs[0].entry, "a")]),
                redis_command("PING"),
                enqueue.enqueue(fresh.queue, [fresh.new("c")]),
                finish.complete(fresh.queue, [Completed(runs[1].entry, "b")]),
                consume.fetch(fresh.queue, "c1", 5),
            ]
        )
        assert results[:4] == [[], b"PONG", ["pending"], []]
        assert fresh.done(*results[4].tasks) == []
        fresh.look().check()
        assert fresh.look().hashes == {}


def test_an_error_of_one_command_is_its_own_result_in_a_batch(bench: Bench) -> None:
    bench.redis.set(bench.queue.retry, "x")
    results = bench.runner.run_many(
        [redis_command("PING"), maintenance.forward(bench.queue, State.RETRY), redis_command("PING")]
    )
    assert results[0] == results[2] == b"PONG"
    assert isinstance(results[1], BrokerRefused)
    assert "WRONGTYPE" in str(results[1])


def user(fresh: Bench, server: EmbeddedServer, *rules: str, password: str = "pw") -> SyncRunner:
    fresh.redis.execute_command("ACL", "SETUSER", "worker", "reset", "on", ">pw", *rules)
    url = server.url.replace("unix://", "unix://worker@")
    return SyncRunner(url, password, timeout_s=LONG_S)


def test_a_user_who_may_not_call_a_command_is_told_from_inside_the_script(
    fresh: Bench, fresh_server: EmbeddedServer
) -> None:
    fresh.add("a")
    runner = user(fresh, fresh_server, "~*", "+@all", "-xreadgroup", "+client|setname")
    with pytest.raises(BrokerRefused) as caught:
        runner.run(consume.fetch(fresh.queue, "c1", 1))
    assert caught.value.trouble is ErrorClass.OPERATOR
    fresh.redis.execute_command("ACL", "SETUSER", "worker", "+xreadgroup")
    assert len(runner.run(consume.fetch(fresh.queue, "c1", 1)).tasks) == 1
    runner.close()


def test_a_user_who_may_not_name_its_connection_goes_without_a_name(
    fresh: Bench, fresh_server: EmbeddedServer
) -> None:
    runner = user(fresh, fresh_server, "~*", "+@all", "-client")
    assert runner.run(redis_command("PING")) == b"PONG"
    assert {one["name"] for one in fresh.redis.client_list() if one["user"] == "worker"} == {""}
    runner.close()


def test_a_user_who_may_not_load_scripts_is_told_that_and_not_that_the_script_is_missing(
    fresh: Bench, fresh_server: EmbeddedServer
) -> None:
    runner = user(fresh, fresh_server, "~*", "+@all", "-script")
    with pytest.raises(BrokerRefused, match="NOPERM") as caught:
        runner.run(call("backlog", ("a", "b", "c"), []))
    assert caught.value.trouble is ErrorClass.OPERATOR
    runner.close()


def test_after_a_refused_login_the_next_call_connects_again(
    fresh: Bench, fresh_server: EmbeddedServer
) -> None:
    fresh.redis.config_set("requirepass", "secret")
    for password, text in ((None, "NOAUTH"), ("wrong", "WRONGPASS")):
        runner = SyncRunner(fresh_server.url, password, timeout_s=LONG_S)
        with pytest.raises(BrokerRefused, match=text) as caught:
            runner.run(redis_command("PING"))
        assert caught.value.trouble is ErrorClass.RECONNECT
        assert "wrong" not in str(caught.value).replace("WRONGPASS", "")
    runner = SyncRunner(fresh_server.url, "secret", timeout_s=LONG_S)
    assert runner.run(redis_command("PING")) == b"PONG"
    runner.close()
    fresh.redis.config_set("requirepass", "")


def test_a_server_that_takes_no_more_clients_asks_for_patience(
    fresh: Bench, fresh_server: EmbeddedServer
) -> None:
    fresh.redis.config_set("maxclients", 1)
    runner = SyncRunner(fresh_server.url, timeout_s=LONG_S)
    for _ in range(50):  # it may close before or after the greeting is written
        with pytest.raises(BrokerUnavailable, match="max number of clients reached; raise the") as caught:
            runner.run(redis_command("PING"))
        assert (caught.value.trouble, caught.value.maybe_enqueued) == (ErrorClass.RETRY, False)
    fresh.redis.config_set("maxclients", 100)
    assert runner.run(redis_command("PING")) == b"PONG"
    runner.close()


def test_nobody_at_the_address_is_no_answer_and_nothing_is_in_doubt(tmp_path: Path) -> None:
    for url in (f"unix://{tmp_path}/missing.sock", "redis://127.0.0.1:1/0"):
        with pytest.raises(BrokerUnavailable) as caught:
            SyncRunner(url, timeout_s=LONG_S).run(redis_command("PING"))
        assert caught.value.trouble is ErrorClass.RECONNECT
        assert not caught.value.maybe_enqueued
        place, reason = (
            url.replace("redis://", "").replace("unix://", "unix:").removesuffix("/0"),
            str(caught.value),
        )
        assert reason.startswith(f"no answer from Redis at {place}: ")
        assert reason.count(place.removeprefix("unix:")) == 1, "the address is said once"


def test_a_failed_connection_to_a_unix_socket_closes_its_descriptor(tmp_path: Path) -> None:
    """The garbage collector would close it only when the error is dropped, and with a warning."""
    runner = SyncRunner(f"unix://{tmp_path}/missing.sock", timeout_s=LONG_S)
    with warnings.catch_warnings(record=True, action="always", category=ResourceWarning) as given:
        with pytest.raises(BrokerUnavailable):
            runner.run(redis_command("PING"))
        runner.close()
        gc.collect()
    assert [str(warning.message) for warning in given] == []


def test_a_probe_finds_a_numeric_address_or_says_in_one_line_why_not(redis_url: str, proxy: Any) -> None:
    assert probe(redis_url, None, 5) is None
    url = proxy.url.replace("127.0.0.1", "localhost")
    assert probe(url, None, 5) == ("localhost", proxy.port, "127.0.0.1")
    with pytest.raises(BrokerRefused, match="AUTH"):
        probe(redis_url, "wrong", 5)
    for url in ("redis://no-such-host.invalid:1/0", "redis://127.0.0.1:1/0"):
        with pytest.raises(BrokerUnavailable) as caught:
            probe(url, None, 5)
        assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        *("http://h", "redis://h:port", "redis://h/db", "unix://", "", "redis://h:99999999"),
        # a client raised UnicodeError or ValueError for these, at its first call
        *(
            "redis://a..b:6379/0",
            "redis://.",
            "redis://\udcff",
            "redis://[::1",
            "redis://h/-1",
            "redis://h:0",
        ),
        f"redis://{'x' * 70}/0",
    ],
)
def test_a_url_that_leads_nowhere_is_a_configuration_error(url: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse(url)
    assert len(caught.value.problems) == 1


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (ConnectionRefusedError(111, "Connection refused"), "Connection refused"),
        (socket.gaierror(-2, "Name or service not known"), "Name or service not known"),
        (ConnectionError("connection closed by server"), "connection closed by server"),
        (TimeoutError("_ssl.c:989: The handshake operation timed out"), "timed out"),
        (ConnectionError(), "ConnectionError"),
    ],
)
def test_why_there_was_no_answer_is_told_in_the_words_of_the_system(error: OSError, reason: str) -> None:
    told = no_answer(error, parse("redis://h:1/0"))
    assert str(told) == f"no answer from Redis at h:1: {reason}"
