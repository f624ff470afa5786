"""Limits and pauses of single keys as operators see and change them."""

import json
import shlex

import pytest
from click.testing import CliRunner

from chronosd.broker.key_limits import KeyLimit
from chronosd.cli.actions import actions
from chronosd.cli.queue import queue
from tests.support.interfaces.views import page, shown
from tests.support.queues.indexed import Indexed


@pytest.fixture
def q(bench):
    bench.redis.sadd(bench.namespace.queues, "q")
    return Indexed(bench)


@pytest.fixture
def run(bench_url, namespace):
    """Runs ``chronosd queue`` with the rest of a shell line."""
    server = ["--redis", bench_url, "--namespace", namespace]
    return lambda line, command=queue: CliRunner().invoke(command, [*shlex.split(line), *server])


def reasons(inspector, task_id):
    found = inspector.why_waiting(inspector.show_task("q", task_id))
    return {reason.code: reason for reason in found if reason.code.startswith("key-")}


def findings(inspector):
    return {finding.code: finding for finding in inspector.examine().findings if "key" in finding.code}


def test_commands_change_a_key_and_are_logged(q, run):
    q.add("a1", "a2")
    assert run("pause q --key a").stdout == "queue q, key a: paused until resumed; 2 pending, 0 active\n"
    assert "(unchanged)" in run("pause q --key a --for 5m").stdout
    assert q.fetch() == []
    assert "paused for 1h" in run("pause q --key idle --for 61m").stdout
    (row,) = json.loads(run("limit q --key a --max-in-flight 1 --rate-limit 9/s --json").stdout)
    assert (row["changed"], row["is_paused"], row["own_limit"]["rate_limit"]) == (True, True, "9/s")
    _, first, second = run("keys q").stdout.splitlines()
    assert first.endswith("paused until resumed, max_in_flight 1, rate_limit 9/s")
    assert second.startswith("idle")
    assert run("resume q --key a").exit_code == 0
    assert q.fetch() == ["a1"]
    assert "no limits of its own" in run("limit q --key a --reset").stdout
    assert q.fetch() == ["a2"]
    assert [(row["action"], row["detail"]) for row in json.loads(run("--json", actions).stdout)] == [
        ("queue limit", "key 'a': the limits of its queue"),
        ("queue resume", "key 'a'"),
        ("queue limit", "key 'a': max_in_flight 1, rate_limit 9/s"),
        ("queue pause", "key 'idle' for 1h 1m"),
        ("queue pause", "key 'a'"),
    ]
    assert "key 'idle' for 1h 1m" in run("", actions).stdout


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("pause q --for 5m", "--for requires --key"),
        ("pause q --key ''", "must not be empty"),
        ("pause q --key a --for soon", "must be a duration"),
        ("pause q qq --key a", "no queue 'qq'"),
        ("limit q --key a", "pass either --reset, or"),
        ("limit q --key a --reset --max-in-flight 1", "pass either --reset, or"),
        ("limit q --key a --reset --burst 5", "pass either --reset, or"),
        ("limit q --key a --burst 5", "rate_limit"),
        ("limit q --key a --rate-limit 9/s --burst 0", "burst: must be a whole number"),
    ],
)
def test_a_wrong_command_changes_nothing(q, run, inspector, line, message):
    result = run(line)
    assert result.exit_code
    assert message in result.output + str(result.exception)
    assert not inspector.paused_queues()
    assert not inspector.queue_keys("q").keys


def test_a_task_names_the_pause_or_own_limit_of_its_key_with_a_command_that_helps(q, client, inspector, run):
    key = "-<b>it's"
    q.limit(max_in_flight=5)
    q.add("first", "second", key=key)
    later = client.enqueue("mail:send", queue="q", key=key, delay="1h").id
    client.limit_key("q", key, max_in_flight=1, rate_limit="1000/s")
    assert q.fetch() == ["first"]
    client.pause_key("q", key)
    assert q.fetch() == []
    found = reasons(inspector, "second")
    assert list(found) == ["key-paused", "key-in-flight"]
    assert "is at its own max_in_flight of 1" in found["key-in-flight"].text
    assert list(reasons(inspector, later)) == ["key-paused"]
    assert found["key-paused"].remedy in findings(inspector)["key-paused"].remedy
    for reason in found.values():
        assert run(reason.remedy.partition("chronosd queue ")[2].replace("NUMBER", "2")).exit_code == 0
    assert inspector.queue_keys("q").keys[0].own_limit == KeyLimit(2, "1000/s")
    assert q.fetch() == ["second"]
    client.pause_key("q", key, "1h")
    assert not findings(inspector), "a pause that ends by itself is routine"


def test_a_keys_burst_is_set_shown_and_kept_by_the_remedy(q, client, inspector, run, bench_url, namespace):
    limits = "rate_limit 3000/d, burst 1500"
    assert limits in run("limit q --key a --rate-limit 3000/d --burst 1500").stdout
    assert limits in run("keys q").stdout
    assert limits in page(bench_url, namespace, "/queues/q")
    ids = [client.enqueue("mail:send", queue="q", key="a", cost=500).id for _ in range(4)]
    assert q.fetch() == ids[:3]
    assert q.fetch() == []
    for view in (shown(bench_url, namespace, ids[3]), page(bench_url, namespace, f"/tasks/q/{ids[3]}")):
        assert "its own rate_limit of 3000/d with a burst of 1500" in " ".join(view.split())
        assert "--burst 1500" in view
    remedy = reasons(inspector, ids[3])["key-rate"].remedy.partition("chronosd queue ")[2]
    (row,) = json.loads(run(remedy.replace("RATE", "9/s") + " --json").stdout)
    assert (row["own_limit"]["rate_limit"], row["own_limit"]["burst"]) == ("9/s", 1500)


def test_doctor_finds_a_limit_that_a_later_configuration_ignores(q, client, inspector, run):
    client.limit_key("q", "a", max_in_flight=3)
    assert not findings(inspector)
    q.limit(ordered=True)
    finding = findings(inspector)["key-override-ignored"]
    assert "the queue is ordered" in finding.problem
    assert run(finding.remedy.partition("chronosd queue ")[2]).exit_code == 0
    assert not findings(inspector)


def test_a_list_of_many_overridden_keys_is_bounded(q, inspector, bench_url, namespace):
    inspector.pause_key("q", "<b>")
    q.redis.hset(q.queue.overrides, mapping={f"key{i}": '{"max_in_flight":1}' for i in range(1000)})
    found = inspector.queue_keys("q", 5)
    assert (len(found.keys), found.keys[0].key, found.has_more) == (5, "<b>", True)
    for path in ("/queues/q", "/actions"):
        text = page(bench_url, namespace, path)
        assert "&lt;b&gt;" in text
        assert "<b><" not in text


def test_paused_keys_are_listed_behind_busier_keys_also_without_tasks(
    q, inspector, run, bench_url, namespace
):
    q.add(*(f"{key}{number}" for key in "abcdefghijkl" for number in (1, 2)))
    paused = [f"idle-{number:02}" for number in range(12)]
    for key in paused:
        inspector.pause_key("q", key)
    text = page(bench_url, namespace, "/queues/q")
    assert [key for key in paused if key not in text] == []
    listed = json.loads(run("keys q --limit 2 --json").stdout)
    assert ([row["key"] for row in listed["keys"]], listed["has_more"]) == (["a", "b", *paused], True)
