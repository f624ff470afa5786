"""A task keeps the last lines that its failed attempt has logged, an earlier stack, and where it ran."""

import json
import os
import signal
import time

import pytest

from chronosd import Client, Inspector, State
from chronosd.broker.tasks.task_log import MAX_BYTES, MAX_LINE, MAX_LINES
from tests.support.daemons.daemon import Daemon
from tests.support.processes import OF_THE_SESSION
from tests.support.waiting import LONG_S, wait_until

HANDLERS = """
    import asyncio, logging, logging.config, time
    from chronosd import RetryIn, TaskLogHandler, current_task, handler

    log = logging.getLogger("shop")
    arrived = []

    @handler("interleaved")
    async def interleaved(name: str):
        async def branch():
            log.info("%s in a branch", name)
        log.info("%s begins", name)
        arrived.append(name)
        while len(arrived) < 2:
            await asyncio.sleep(0.01)
        await asyncio.create_task(branch())
        await asyncio.to_thread(log.info, "%s in a thread", name)
        raise ValueError

    @handler("threads")
    def threads(name: str):
        log.info("%s begins", name)
        arrived.append(name)
        while not {"c", "d"} <= set(arrived):
            time.sleep(0.01)
        log.info("%s ends", name)
        raise ValueError

    class Broken:
        def __str__(self):
            raise RuntimeError

    def redact(record):
        record.msg = record.msg.replace("4242", "****")
        return True

    @handler("odd")
    def odd():
        items = [1]
        log.debug("below the level")
        log.info("items %s", items, extra={"order": 7})
        items.append(2)
        log.warning("%d", "text")
        log.warning(Broken())
        log.info("redis://user:secret@host password=secret")
        log.info("redis://user:" + "secret" * 1000 + "@host " + "x" * 1_000_000)
        log.info("\\x1b[2J\\ud800")
        try:
            {}["key"]
        except KeyError:
            log.exception("lookup")
        alone = logging.getLogger("alone")
        alone.propagate = False
        alone.setLevel("DEBUG")
        alone.handlers = [TaskLogHandler()]
        alone.handlers[0].addFilter(redact)
        alone.debug("below the handler's level")
        alone.info("card 4242")
        try:
            {}["key"]
        except KeyError:
            alone.exception("\\x1b[31mred\\x1b[0m\\nlookup")
        logging.root.addHandler(file := logging.FileHandler("shop.log"))
        log.info("card 4242")
        logging.root.removeHandler(file)
        raise ValueError

    @handler("many")
    def many(length: int):
        for number in range(120):
            log.info("%d %s", number, "é" * length)
        raise ValueError

    @handler("structured")
    async def structured():
        import structlog
        items = [1]
        structlog.get_logger().debug("below the level")
        structlog.get_logger().bind(order=7).info("charged", items=items)
        items.append(2)
        await structlog.get_logger().awarning("slow")
        raise ValueError

    @handler("slow", timeout="100ms")
    async def slow():
        log.info("waiting")
        await asyncio.sleep(3600)

    @handler("stuck", timeout="100ms")
    def stuck():
        log.info("waiting")
        time.sleep(3600)

    @handler("errors")
    def errors(names: list[str]):
        name = names[current_task().attempt - 1]
        if name != "quiet":
            log.info("about to raise %s", name)
        if name:
            raise ValueError(name)

    @handler("parent")
    def parent():
        log.info("parent begins")
        try:
            current_task().run("child", errors.using(max_retry=0).bind(["child"]))
        finally:
            log.info("parent ends")

    @handler("reconfigured")
    def reconfigured():
        handlers = {"own": {"class": "logging.StreamHandler"}, "task": {"class": "chronosd.TaskLogHandler"}}
        root = {"handlers": ["own", "task"], "level": "INFO"}
        logging.config.dictConfig({"version": 1, "handlers": handlers, "root": root})
        logging.getLogger("new").info("still kept")
        import structlog
        structlog.configure(processors=[structlog.processors.JSONRenderer()])
        structlog.get_logger().info("printed")
        structlog.configure(logger_factory=structlog.stdlib.LoggerFactory())
        structlog.get_logger().info("own processors", order=7)
        raise ValueError
"""
CONFIG = {
    "handlers": ["handlers"],
    "retry": {"base": "1ms", "cap": "1ms"},
    "log": {"level": "info", "format": "json"},
}


class Shop:
    def __init__(self, client: Client) -> None:
        self.client, self.inspector = client, Inspector.sharing(client)

    def start(self, kind, max_retry=0, **args):
        return self.client.enqueue(kind, args, max_retry=max_retry, retention="1h").id

    def ended(self, task_id):
        def look():
            task = self.inspector.show_task("default", task_id)
            return task if task.state in (State.ARCHIVED, State.COMPLETED) else None

        return wait_until(look)

    def run(self, kind, max_retry=0, **args):
        return self.ended(self.start(kind, max_retry, **args))


def texts(task):
    return [line.text for line in task.log.lines]


@pytest.fixture(scope="module")
def shop(server, tmp_path_factory):
    folder = tmp_path_factory.mktemp("logs")
    with Daemon(folder, redis_url=server.url, namespace="logs", handlers=HANDLERS, config=CONFIG) as daemon:
        OF_THE_SESSION.add(daemon.start().pid)
        with Client(server.url, namespace="logs", timeout=LONG_S) as client:
            yield Shop(client)
        OF_THE_SESSION.discard(daemon.pid)


def test_concurrent_tasks_keep_their_own_lines(shop):
    for name, task_id in {name: shop.start("interleaved", name=name) for name in "ab"}.items():
        assert texts(shop.ended(task_id)) == [f"{name} begins", f"{name} in a branch", f"{name} in a thread"]
    for name, task_id in {name: shop.start("threads", name=name) for name in "cd"}.items():
        assert texts(shop.ended(task_id)) == [f"{name} begins", f"{name} ends"]


def test_lines_are_kept_as_they_were_logged_but_without_secrets(shop):
    task = shop.run("odd")
    assert task.message.last_err == "ValueError", "no log call has failed the task"
    found = texts(task)
    assert found.pop(2).endswith("(its arguments do not fit: RuntimeError)")
    assert found == [
        "items [1] order=7",
        "%d (its arguments do not fit: TypeError)",
        "redis://user:***@host password=***",
        "redis://user:***@host ".ljust(MAX_LINE - 1, "x") + "…",
        "\\x1b[2J\\ud800",
        "lookup\nKeyError: 'key'",
        "card ****",
        "red\nlookup\nKeyError: 'key'",
    ]
    first = task.log.lines[0]
    assert (first.level, first.logger, task.log.attempt, task.log.omitted) == ("info", "shop", 1, 0)
    assert first.at == pytest.approx(task.attempts[0].at, abs=LONG_S)


def test_only_the_last_lines_are_kept(shop):
    short, long = shop.run("many", length=0), shop.run("many", length=900)
    assert texts(short) == [f"{number} " for number in range(120 - MAX_LINES, 120)]
    assert short.log.omitted == 120 - MAX_LINES
    assert texts(long)[-1].startswith("119 ")
    assert MAX_BYTES / 2 < len("".join(texts(long)).encode()) < MAX_BYTES
    assert long.log.omitted + len(long.log.lines) == 120


def test_structlog_s_events_are_kept_also_if_the_task_imports_it(shop):
    lines = shop.run("structured").log.lines
    assert [(line.level, line.text) for line in lines] == [
        ("info", "charged order=7 items=[1]"),
        ("warning", "slow"),
    ]


def test_a_timeout_keeps_the_lines(shop):
    assert texts(shop.run("slow")) == ["waiting"]


def test_a_parent_does_not_get_the_lines_of_its_child(shop):
    assert texts(shop.run("parent")) == ["parent begins", "parent ends"]


def test_the_log_is_of_the_newest_failed_attempt_that_has_logged(shop):
    task = shop.run("errors", 2, names=["first", "second", "quiet"])
    assert (task.log.attempt, texts(task)) == (2, ["about to raise second"])
    assert shop.run("errors", names=["quiet"]).log is None


@pytest.mark.parametrize(("errors", "earlier"), [("AA", ""), ("AB", "A"), ("ABCC", "A"), ("ABA", "B")])
def test_the_first_stack_that_differs_from_the_newest_is_kept(shop, errors, earlier):
    task = shop.run("errors", len(errors) - 1, names=list(errors))
    assert task.stack.endswith(f"ValueError: {errors[-1]}")
    assert task.earlier_stack.rpartition("ValueError: ")[2] == earlier


def test_a_kept_result_says_when_and_where_it_ran_and_has_no_log(shop):
    before = time.time()
    task = shop.run("errors", names=[""])
    assert (task.log, task.attempts, task.success.attempt) == (None, (), 1)
    assert before - 0.002 <= task.success.started_at < task.success.at <= time.time() + 0.002
    retried = shop.run("errors", 1, names=["first", ""])
    assert (retried.success.attempt, retried.success.worker) == (2, retried.attempts[0].worker)


def test_a_thread_that_is_killed_for_its_timeout_leaves_its_lines(daemon, client):
    one, shop = daemon(handlers=HANDLERS, config={**CONFIG, "kill_grace": "1h"}).start(), Shop(client)
    task_id = shop.start("stuck")
    wait_until(lambda: shop.inspector.show_task("default", task_id).log)
    os.kill(one.worker_pids()[0], signal.SIGKILL)  # as the supervisor does after kill_grace
    assert texts(shop.ended(task_id)) == ["waiting"]


def test_a_task_log_handler_keeps_lines_until_a_reload_turns_that_off(daemon, client):
    one, shop = daemon(handlers=HANDLERS, config=CONFIG).start(), Shop(client)
    task = shop.run("reconfigured")
    assert task.message.last_err == "ValueError"
    assert texts(task) == ["still kept", '{"order": 7, "event": "own processors"}']
    shown = json.loads(one.run_command("task", "show", task.id, "--json").stdout)
    assert shown["log"]["lines"][0]["text"] == "still kept"
    old = one.worker_pids()
    one.write_config({**CONFIG, "keep_logs": False})
    assert one.run_command("reload").returncode == 0
    one.wait_workers(1, without=old)
    assert shop.run("errors", names=["unlogged"]).log is None
