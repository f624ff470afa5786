"""The user of Redis that the manual makes: daemon and commands run as that user, and are refused nothing."""

import asyncio
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import pytest
import redis as redis_py

from chronosd import AsyncClient, Chain, Client, Group
from chronosd.broker.embedded.server import EmbeddedServer
from chronosd.cli.commands import chronosd
from chronosd.cli.main import main
from chronosd.task import State
from tests.support.daemons.daemon import Daemon
from tests.support.manual.documents import acl_rules
from tests.support.queues.queue_view import QueueView
from tests.support.servers.plain_client import connect
from tests.support.waiting import LONG_S, wait_until

CONFIG = {
    "workers": 2,
    "queues": {"default": 2, "limited": {"max_in_flight": 2, "rate_limit": "100/s"}, "old": 1},
    "schedules": {"tick": {"kind": "noop", "every": "1s"}},
    "on_dead_letter": {"kind": "noop"},
    "http": {"listen": "127.0.0.1:0", "console": True},
    "retry": {"base": "50ms", "cap": "100ms"},
    "recover_interval": "1s",
    "heartbeat_interval": "1s",
    "janitor": {"interval": "1s", "max_archived": 3, "max_completed": 3},
}

COMMANDS = """
check
enqueue count {} --id typed --retention 1h --unique 1h
enqueue count {} --id later --in 1h
enqueue wrong {} --id bad --max-retry 0 -q old
queue ls
queue show default
enqueue count {} --id keyed --key a -q unserved
queue keys unserved
queue pause unserved --key a --for 1h
queue limit unserved --key a --max-in-flight 1
task show keyed
queue resume unserved --key a
queue limit unserved --key a --reset
queue drop-index unserved
task rm keyed --yes
queue pause old --kind count
queue resume old --kind count
queue resume old --holds
queue pause old
queue resume old
task ls default scheduled
task show later
task signal later go true
task run later
task errors
task ls --history
task erase-history --all-queues --yes
task run-all old
task run-all --all-queues --state retry
task cancel running
workflow show WORKFLOW
workflow run WORKFLOW
workflow cancel WORKFLOW --yes
task rm typed --yes
queue purge old --state archived --yes
queue purge --all-queues --state completed --yes
schedule ls
schedule run tick
schedule pause tick
schedule resume tick
schedule pause stored
schedule resume stored
schedule rm stored
actions
top --once
status
doctor --deep
stacks
reload --wait
scale 1
quiet
resume
daemons
quiet --daemon DAEMON
resume --daemon DAEMON
restart --wait
stop --wait
"""

WITHOUT_REDIS = {"init", "completion", "help", "files", "demo", "bench"}
"""The last two have a server of their own."""
WITHOUT_REDIS |= {"console add-user", "console remove-user", "console users", "outbox ddl", "profile"}


@pytest.fixture
def admin(tmp_path: Path) -> Iterator[redis_py.Redis]:
    """A server of the test's own, on which the manual's line has been said."""
    rules = [rule.replace("PASSWORD", "secret") for rule in acl_rules()]
    with EmbeddedServer(tmp_path / "server") as server, connect(server.url) as client:
        client.execute_command("ACL", "SETUSER", "chronosd", *rules)
        yield client


def test_a_daemon_and_every_command_need_no_more_rights_than_the_manual_grants(
    admin: redis_py.Redis,
    daemon: Callable[..., Daemon],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """On Redis 6.2 the line granted too little, and nothing had ever been run with it."""
    url = f"unix://chronosd:secret@{tmp_path}/server/server.sock"
    one = daemon(redis_url=url, namespace="chronos", config=CONFIG).start()
    queue = QueueView(admin, "chronos")
    with Client(url, timeout=LONG_S) as client:
        use(client, url)
        wait_until(lambda: queue.size(State.ARCHIVED) >= 1, what=f"dead letters:\n{one.log_tail()}")
        workflow = client.enqueue_chain(Chain().then("noop", {}, delay="1h").then("noop", {}))
        client.enqueue("count", {"sleep": 600}, task_id="running")
        wait_until(lambda: "running" in one.ledger.starts(), what=f"a long task:\n{one.log_tail()}")
    for name, value in one.environment.items():
        monkeypatch.setenv(name, value)
    for line in COMMANDS.replace("WORKFLOW", workflow.id).replace("DAEMON", one.name).split("\n")[1:-1]:
        code = main([*line.split(), "-c", str(one.config_path)])
        said = capsys.readouterr()
        assert code == 0, f"{line}: {said.out}{said.err}"
    assert one.wait() == 0
    assert refused(admin) == set()
    assert "NOPERM" not in one.log_text()


def use(client: Client, url: str) -> None:
    """What programs do, and what takes each way through the queues."""
    member = Chain().then("count", {}).then("sync", {})
    group = Group().add("count", {}).add_chain(member).on_complete("noop", {})
    stage = Group().add("count", {}).add("noop", {}).on_complete("noop", {})
    client.enqueue_chain(Chain().then("count", {}, delay=0.1).then_group(stage).then("noop", {}))
    client.enqueue_group(group)
    client.schedule("stored", "noop", every="1s", unique="1h")
    client.enqueue_many([("count", {"fail": i % 2}, {"queue": "limited"}) for i in range(20)])
    client.enqueue_many([("wrong", {}) for _ in range(6)])
    client.enqueue("die", {"times": 1})
    client.enqueue("count", {"fail": 1}, unique="1h", delay=0.1)
    assert client.result(client.enqueue("noop", {}, retention="1h"), timeout=LONG_S) is None
    client.cancel(client.enqueue("noop", {}, delay="1h").id)

    async def enqueue() -> None:
        async with AsyncClient(url, timeout=LONG_S) as other:
            await other.enqueue("noop", {})
            await other.enqueue_group(group)

    asyncio.run(enqueue())


def refused(admin: redis_py.Redis) -> set[tuple[str, ...]]:
    """What the server refused the user, in scripts too: why, where, and which command or key."""
    entries: Any = admin.acl_log()
    fields = ("reason", "context", "object")
    return {tuple(str(one.get(name, one.get(name.encode()))) for name in fields) for one in entries}


def test_the_user_may_do_little_that_chronosd_does_not(admin: redis_py.Redis, tmp_path: Path) -> None:
    """The line let a stolen password read every message that programs publish, and run scripts of its own."""
    with connect(f"unix://chronosd:secret@{tmp_path}/server/server.sock") as user:
        assert user.ping()
        for line in (
            *("SET elsewhere x", "PUBLISH c x", "SUBSCRIBE c", "PUBSUB CHANNELS", "EVAL return 0", "DBSIZE"),
            *("RANDOMKEY", "KEYS *", "FLUSHALL", "SCRIPT FLUSH", "CLIENT LIST", "CONFIG GET *", "ACL LIST"),
        ):
            with pytest.raises(redis_py.exceptions.NoPermissionError):
                user.execute_command(*line.split(" "))


def test_every_command_is_tried() -> None:
    def paths(group: click.Group, above: str = "") -> Iterator[str]:
        context = click.Context(group)
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            yield from paths(command, f"{name} ") if isinstance(command, click.Group) else [above + name]

    tried = [f"{line} " for line in COMMANDS.split("\n")]
    missing = {path for path in paths(chronosd) if not any(line.startswith(f"{path} ") for line in tried)}
    assert missing == WITHOUT_REDIS | {"run"}
