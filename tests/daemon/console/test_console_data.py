"""What a daemon writes for consoles: nothing without one, and with one what has really ended."""

import os
import signal
from collections.abc import Callable

import redis as redis_py

from chronosd import Client, Inspector
from chronosd.broker.commands import script
from chronosd.inspector.history import LiveHistoryReader
from tests.support.daemons.daemon import Daemon
from tests.support.queues.queue_view import QueueView
from tests.support.servers.monitor import Monitor
from tests.support.waiting import LONG_S, wait_until

WITH_CONSOLE = {"http": {"listen": "127.0.0.1:0", "console": True}, "workers": 2}


def test_a_daemon_writes_for_consoles_only_while_there_is_one_and_counts_each_end_once(
    daemon: Callable[..., Daemon],
    client: Client,
    queue: QueueView,
    redis: redis_py.Redis,
    redis_url: str,
    namespace: str,
) -> None:
    def counted(what: str) -> int:
        hours = redis.scan_iter(f"{namespace}:history:60:*", count=10_000)
        fields = [field for hour in hours for field in redis.hgetall(hour).items()]
        return sum(int(count) for name, count in fields if f" {what} default" in name.decode())

    def ours(commands: list[list[str]]) -> list[list[str]]:
        return [words for words in commands if any(namespace in word for word in words)]

    def announcements() -> int:
        return sum(words[1:2] == [script("announce").sha] for words in ours(seen.so_far()))

    one = daemon(workers=2).start()
    with Monitor(redis_url.removeprefix("unix://")) as seen:
        client.enqueue_many([("noop", {})] * 100)
        wait_until(lambda: queue.unfinished() == 0, what="the tasks ended")
        assert one.run_command("reload", "--wait", "-c", str(one.config_path)).returncode == 0
        # Data for consoles would follow an announcement, so only the next one shows that none was written.
        wait_until(lambda: announcements() >= 2, what="two announcements")
    sent = [" ".join(words) for words in ours(seen.commands)]
    assert not [command for command in sent if "history" in command]

    with Inspector(redis_url, namespace=namespace, timeout=LONG_S) as inspector:
        wait_until(lambda: inspector.daemons()[0].uptime_s > 0, what="an uptime without a console")
        one.write_config(WITH_CONSOLE)
        assert one.run_command("reload", "--wait", "-c", str(one.config_path)).returncode == 0
        wait_until(
            lambda: redis.zscore(f"{namespace}:daemons", "console on"), what="the console is announced"
        )
        client.enqueue_many([("count", {"until": "go"})] * 200)
        wait_until(lambda: len(one.ledger.starts()) == 16, what="tasks run")
        os.kill(one.ledger.entries("start")[0].pid, signal.SIGKILL)
        (one.directory / "go").touch()
        wait_until(lambda: queue.unfinished() == 0, what="all tasks ended")
        client.enqueue("count", {"sleep": 600}, task_id="long")
        wait_until(lambda: "long" in one.ledger.starts(), what="a long task")
        one.send(signal.SIGHUP)
        entry = (queue.field("long", "sid") or b"").decode()
        wait_until(
            lambda: [t.entry for w in inspector.daemons()[0].workers for t in w.tasks] == [entry],
            what="its running task",
        )
        (found,) = inspector.daemons()
        assert (found.version, found.target, found.concurrency) == (one.ask("status")["version"], 2, 8)
        assert found.memory > 0
        (task,) = [task for worker in found.workers for task in worker.tasks]
        names = inspector.name_entries([(task.queue, task.entry)])
        assert names == {(task.queue, task.entry): ("long", "count")}
        assert abs(task.started_at - inspector.server_time()) < 60
        inspector.cancel("long")
        wait_until(lambda: queue.unfinished() == 0, what="the long task was cancelled")
    assert one.stop() == 0
    assert not one.log_records("web process forked"), "the console has had no visit"
    # 200 have succeeded and one was cancelled; those that the dead worker ran have failed once
    assert counted("ended") - counted("failed") == 201
    assert counted("failed") > 0


def test_a_reload_is_marked_in_the_history_unless_it_has_failed(
    daemon: Callable[..., Daemon], inspector: Inspector
) -> None:
    one = daemon(http=WITH_CONSOLE["http"]).start()
    assert one.ask("reload", wait=True)["ok"]
    one.write_config({"workers": "many"})
    assert not one.ask("reload", wait=True)["ok"]
    assert one.stop() == 0
    points = LiveHistoryReader(inspector).read(inspector.server_time() - 3600).points
    assert (sum(point.starts for point in points), sum(point.reloads for point in points)) == (1, 1)
