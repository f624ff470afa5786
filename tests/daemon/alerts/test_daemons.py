"""Two daemons with the key ``alerts`` and a chat, through each kind of trouble.

Each test ends by letting further passes go by, and then counts the messages and searches them for secrets.
"""

import json
import os
import signal
from contextlib import ExitStack, closing

import psutil
import pytest

from chronosd import Inspector
from chronosd.inspector.alerts.state import ENDED_AFTER
from tests.support.apps.troubles import HANDLERS, SECRET, codes
from tests.support.interfaces.scrape import address, get
from tests.support.processes import paused
from tests.support.servers.chat import TOKEN
from tests.support.servers.cluster import Cluster
from tests.support.servers.plain_client import connect
from tests.support.servers.sentinels import Sentinels
from tests.support.waiting import LONG_S, wait_until

KEYS = {"handlers": ["handlers"], "alerts": {"to": ["${ALERT_URL}"], "every": "5s"}}
slow = pytest.mark.slow


class Deployment:
    def __init__(self, chat, daemons, redis):
        self.chat, self.daemons, self.redis = chat, daemons, redis
        self.key = f"{daemons[0].namespace}:alerts"

    @property
    def leader(self):
        name = wait_until(lambda: self.redis.hget(self.key, "sender")).decode()
        return next(one for one in self.daemons if one.returncode is None and one.name == name)

    def let_pass(self, count):
        """Waits until every daemon has run so many whole passes, and has begun the next."""
        for _ in range(count + 1):
            fields = [f"daemon {one.name}" for one in self.daemons if one.returncode is None]
            before = self.redis.hmget(self.key, fields)
            wait_until(lambda: {*self.redis.hmget(self.key, fields)}.isdisjoint({None, *before}))  # noqa: B023

    def wait_for(self, *messages):
        wait_until(lambda: len(self.chat.posts) >= len(messages))
        assert codes(self.chat) == list(messages)

    def end_with(self, *messages):
        self.wait_for(*messages)
        self.let_pass(2)
        assert codes(self.chat) == list(messages)
        assert not any(secret in str(self.chat.posts) for secret in (SECRET, TOKEN))
        shown = [one.log_text() for one in self.daemons] + [str(self.redis.hgetall(self.key))]
        assert not any(TOKEN in text for text in shown)


@pytest.fixture
def deploy(daemon, chat, redis):
    def deploy(count=2, alerts=None, *, through=redis, **keys):
        config = KEYS | {"alerts": KEYS["alerts"] | (alerts or {})}
        made = [
            daemon(handlers=HANDLERS, config=config, env={"ALERT_URL": chat.url}, **keys)
            for _ in range(count)
        ]
        return Deployment(chat, [one.start() for one in made], through)

    return deploy


@slow(in_gate=True)
def test_a_reload_turns_alerts_on_and_the_status_and_the_log_tell_of_a_chat_that_is_down(
    daemon, chat, client
):
    one = daemon(handlers=HANDLERS, config={"handlers": ["handlers"]}, env={"ALERT_URL": chat.url}).start()
    chat.mode = "refuse"
    client.enqueue("send", {"token": SECRET})
    one.write_config(KEYS)
    assert one.run_command("reload", "--wait").returncode == 0
    error = wait_until(lambda: one.ask("status")["alert_error"])
    assert error == one.log_records("alerts failed")[0]["error"]
    assert f"alerts failed: {error}" in " ".join(one.run_command("status").stdout.split())
    chat.mode = "accept"
    (record,) = wait_until(lambda: one.log_records("alert sent"))
    assert [record["lines"]] == chat.messages
    assert (codes(chat), one.ask("status")["alert_error"]) == ([["New new-dead-letters"]], "")
    assert TOKEN not in one.log_text()


def test_doctor_sends_a_test_message_and_check_rejects_a_bad_url(daemon, chat):
    one = daemon(handlers=HANDLERS, config=KEYS, env={"ALERT_URL": chat.url})
    sent = one.run_command("doctor", "--alert")
    assert (sent.returncode, sent.stdout, len(chat.posts)) == (0, "alerts.to[0]: sent\n", 1)
    chat.mode = "refuse"
    refused = one.run_command("doctor", "--alert", "--json")
    assert (refused.returncode, json.loads(refused.stdout)["accepted"]) == (1, {"alerts.to[0]": False})
    one.write_config(KEYS | {"alerts": {"to": [f"slak://{TOKEN}"]}})
    checked = one.run_command("check")
    assert (checked.returncode, "alerts.to[0]: is not a URL" in checked.stderr) == (78, True)
    assert TOKEN not in refused.stderr + checked.stdout + checked.stderr


@pytest.mark.fresh_interpreters
def test_without_the_key_nothing_is_imported_and_nothing_is_stored(daemon, redis, namespace):
    one = daemon(env={"PYTHONPROFILEIMPORTTIME": "1"}).start()
    assert one.run_command("reload", "--wait").returncode == one.stop() == 0
    modules = {
        line.rpartition("|")[2].strip() for line in one.log_text().splitlines() if "import time" in line
    }
    assert "chronosd.supervisor.loop" in modules
    assert [name for name in modules if "alerts" in name or "apprise" in name] == []
    assert not redis.exists(f"{namespace}:alerts")


@slow
def test_200_dead_letters_of_two_kinds_are_one_message_which_no_reload_or_restart_repeats(
    deploy, daemon, client, inspector
):
    client.enqueue_many([("send", {"token": SECRET}), ("pay", {"token": SECRET})] * 100)
    assert (
        daemon(handlers=HANDLERS, config={"handlers": ["handlers"]}).run_command("run", "--burst").returncode
        == 0
    )
    site = deploy()
    began = ["New new-dead-letters"] * 2
    site.wait_for(began)
    site.let_pass(0)
    for one in site.daemons:
        assert one.run_command("reload", "--wait").returncode == 0
    site.let_pass(0)
    leader = site.leader
    assert leader.stop() == 0
    leader.start()
    site.let_pass(2)
    inspector.purge("default", ["archived"])
    site.end_with(began, ["Ended new-dead-letters"] * 2)


@slow
def test_a_backlog_that_drains(deploy, client, tmp_path):
    site = deploy(alerts={"wait": {"default": "2s"}}, concurrency=1)
    client.enqueue_many([("hold", {})] * 20)
    site.wait_for(["New behind"])
    (tmp_path / "go").touch()
    site.end_with(["New behind"], ["Ended behind"])


@slow
def test_killed_workers_are_reported_only_if_their_replacements_cannot_work(deploy, tmp_path):
    site = deploy()

    def kill_workers():
        for pid in [pid for one in site.daemons for pid in one.wait_workers(1)]:
            os.kill(pid, signal.SIGKILL)

    kill_workers()
    site.end_with()
    (tmp_path / "broken").touch()
    kill_workers()
    site.wait_for(["New workers-missing"])
    (tmp_path / "broken").unlink()
    site.end_with(["New workers-missing"], ["Ended workers-missing"])


@slow
def test_a_pool_with_min_workers_is_reported_only_while_it_cannot_grow(deploy, client, tmp_path):
    site = deploy(1, workers=2, min_workers=1, concurrency=1)
    site.end_with()
    (tmp_path / "broken").touch()
    client.enqueue_many([("hold", {})] * 2)
    site.wait_for(["New workers-missing"])
    (tmp_path / "broken").unlink()
    site.wait_for(["New workers-missing"], ["Ended workers-missing"])
    (tmp_path / "go").touch()
    wait_until(lambda: site.leader.log_records("pool shrinks"))
    site.end_with(["New workers-missing"], ["Ended workers-missing"])


@slow
@pytest.mark.parametrize("command", ["reload", "restart"])
def test_a_failed_reload_or_restart(deploy, tmp_path, command):
    site = deploy()
    (tmp_path / "broken").touch()
    assert all(one.run_command(command, "--wait").returncode for one in site.daemons)
    site.wait_for(["New reload-failed"])
    (tmp_path / "broken").unlink()
    assert not any(one.run_command(command, "--wait").returncode for one in site.daemons)
    site.end_with(["New reload-failed"], ["Ended reload-failed"])


@slow
def test_a_pass_that_is_killed_is_reported_by_the_next_and_another_daemon_takes_over(
    deploy, chat, client, inspector
):
    site = deploy()
    chat.mode = "hang"  # which keeps the pass alive
    client.enqueue("send", {"token": SECRET})
    wait_until(lambda: chat.requests)
    first = site.leader
    chat.mode = "accept"
    (sending,) = first.children("alerts")
    sending.kill()
    wait_until(lambda: ["Ended alerts-failed"] in codes(chat))
    site.let_pass(2)
    assert sorted(codes(chat)) == [["Ended alerts-failed"], ["New alerts-failed"], ["New new-dead-letters"]]
    assert "the process that looks for problems" in first.log_records("alerts failed")[0]["error"]


@slow
@pytest.mark.parametrize("topology", ["plain", "sentinel", "cluster"])
def test_a_daemon_without_its_password_file_says_so_and_leaves_the_lease(
    daemon, chat, fresh_server, tmp_path, topology
):
    with ExitStack() as stack:
        if topology == "cluster":
            cluster = stack.enter_context(Cluster(tmp_path))
            url, redis = cluster.url, cluster.primary_of("shop:alerts").redis
            servers = [node.redis for node in cluster.nodes]
        else:
            url = direct = fresh_server.url
            if topology == "sentinel":
                sentinels = stack.enter_context(Sentinels(tmp_path))
                url, direct = sentinels.url, f"redis://127.0.0.1:{sentinels.primary}"
            servers = [redis := stack.enter_context(closing(connect(direct)))]
        for server in servers:
            server.execute_command("ACL SETUSER", "app", "on", ">right", "~*", "+@all")
        files = [tmp_path / name for name in ("first", "second")]
        daemons = []
        for file in files:
            file.write_text("right")
            settings = {"url": url.replace("://", "://app@"), "password_file": str(file)}
            made = daemon(
                handlers=HANDLERS, config=KEYS, env={"ALERT_URL": chat.url}, namespace="shop", redis=settings
            )
            daemons.append(made.start())
        site = Deployment(chat, daemons, redis)
        site.let_pass(0)
        first = site.leader
        file = files[daemons.index(first)]
        file.unlink()
        site.wait_for(["New alerts-failed"])
        wait_until(lambda: site.leader is not first)
        assert str(file) in first.ask("status")["alert_error"]
        with Inspector(url, namespace="shop", timeout=LONG_S) as inspector:
            (failed,) = [state for state in inspector.daemons() if state.alert_failure]
        assert str(file) not in repr(failed), "the error may quote a credential provider"
        file.write_text("right")
        site.end_with(["New alerts-failed"], ["Ended alerts-failed"])


OUTAGE = ["New daemon-without-redis"], ["Ended daemon-without-redis"]


@slow
@pytest.mark.parametrize("fault", ["restart", "freeze"])
def test_an_outage_of_redis(deploy, fresh_server, fault):
    with closing(connect(fresh_server.url)) as redis:
        site = deploy(redis_url=fresh_server.url, through=redis)
        site.let_pass(1)
        if fault == "freeze":
            with paused(fresh_server.pid):
                site.wait_for(OUTAGE[0])
        else:
            fresh_server.kill()
            site.wait_for(OUTAGE[0])
            fresh_server.start()
            redis.connection_pool.disconnect()
        site.end_with(*OUTAGE)


@slow
@pytest.mark.parametrize("has_alerts", [False, True], ids=["of a queue", "of the alerts"])
def test_a_cluster_without_one_node(deploy, tmp_path, has_alerts):
    options = ["--cluster-require-full-coverage", "no", "--appendonly", "yes", "--appendfsync", "always"]
    with Cluster(tmp_path, extra_args=options) as cluster:
        own = cluster.primary_of("shop:alerts")
        lost = own if has_alerts else next(node for node in cluster.primaries if node != own)
        queues = [cluster.queue_on(node) for node in cluster.primaries]
        site = deploy(redis_url=cluster.url, namespace="shop", queues=queues, through=own.redis)
        site.let_pass(1)
        lost.server.kill()
        code = "daemon-without-redis" if has_alerts else "redis-unavailable"
        site.wait_for([f"New {code}"])
        lost.server.start()
        lost.redis.connection_pool.disconnect()
        site.end_with([f"New {code}"], [f"Ended {code}"])


@slow
def test_a_filling_server(deploy, fresh_server):
    with closing(connect(fresh_server.url)) as redis:
        site = deploy(redis_url=fresh_server.url, through=redis)
        redis.setrange("other data", 40 << 20, "x")  # a value would also fill a buffer for a moment
        redis.config_set("maxmemory", int(redis.info()["used_memory"] / 0.88))
        site.wait_for(["New memory"])
        redis.delete("other data")
        site.end_with(["New memory"], ["Ended memory"])


@slow
def test_a_chat_that_hangs_delays_no_task_or_probe_and_the_death_of_the_leader_loses_no_message(
    deploy, chat, client, inspector
):
    site = deploy(http={"listen": "127.0.0.1:0"})
    chat.mode = "hang"
    client.enqueue("send", {"token": SECRET})
    wait_until(lambda: chat.requests)
    leader = site.leader
    (sending,) = leader.children("alerts")
    assert not any(TOKEN in " ".join(one.cmdline()) for one in psutil.Process(leader.pid).children())
    client.enqueue("nap")
    wait_until(lambda: inspector.queue_stats("default").retry)
    assert get(address(leader), "/readyz")[0] == 200
    assert sending.is_running()
    leader.kill()
    chat.mode = "accept"
    wait_until(lambda: sum(map(len, chat.messages)) == 2)
    site.let_pass(ENDED_AFTER)
    assert sorted(code for lines in codes(chat) for code in lines) == [
        "New daemon-vanished",
        "New new-dead-letters",
    ]
