"""Listing and purging the tasks of one key, on a single server and on a cluster."""

import json
from collections import Counter
from collections.abc import Callable

import pytest

from chronosd import Client, Inspector, InvalidTask
from chronosd.broker.admin.actions import ToDelete, delete_tasks
from chronosd.cli.main import main
from chronosd.inspector.operations import list_tasks
from chronosd.task import State
from tests.support.queues.bench import Bench
from tests.support.waiting import LONG_S

KEYS = ("acme", "Acme", "acme2", "7", None)


@pytest.fixture(params=["server", "cluster"])
def client_url(request: pytest.FixtureRequest, bench_url: str) -> str:
    return bench_url if request.param == "server" else request.getfixturevalue("cluster").url


@pytest.fixture
def call(client_url: str, namespace: str, capsys: pytest.CaptureFixture[str]) -> Callable[..., str]:
    def run(*words: str, fails: bool = False) -> str:
        code = main([*words, "--redis", client_url, "--namespace", namespace])
        said = capsys.readouterr()
        assert bool(code) == fails, said.err
        return said.err if fails else said.out

    return run


def keys_in(inspector: Inspector, state: State) -> Counter[str]:
    return Counter(task.key for task in list_tasks(inspector, "mail", state))


def test_a_purge_by_key_spares_every_other_key_in_a_backlog(
    client: Client, inspector: Inspector, call: Callable[..., str]
) -> None:
    for key in KEYS * 2:
        client.enqueue_many([("k", {"customer": "acme"}, {"queue": "mail", "key": key})] * 110)
        client.enqueue("k", {}, queue="mail", key=key, delay="1h")
    said = call("queue", "purge", "mail", "--key", "acme", "--yes")
    assert "222 tasks with key 'acme' (220 pending, 2 scheduled" in said
    assert keys_in(inspector, State.PENDING) == {"Acme": 220, "acme2": 220, "7": 220, "": 220}
    assert keys_in(inspector, State.SCHEDULED) == {"Acme": 2, "acme2": 2, "7": 2, "": 2}
    assert inspector.actions()[0].detail == "key 'acme'"
    assert inspector.count_tasks("mail", key=7).total == inspector.purge("mail", key=7).moved == 222


def test_a_listing_finds_a_key_behind_pages_of_other_keys(client: Client, call: Callable[..., str]) -> None:
    client.enqueue_many([("k", {}, {"queue": "mail", "key": "globex"})] * 450)
    ids = [client.enqueue("k", {}, queue="mail", key="acme").id for _ in range(3)]
    listed = json.loads(call("task", "ls", "mail", "pending", "--key", "acme", "--limit", "2", "--json"))
    assert [task["id"] for task in listed] == ids[:2]


def test_an_empty_key_is_rejected_instead_of_selecting_tasks(
    client: Client, inspector: Inspector, call: Callable[..., str]
) -> None:
    """As from an unset shell variable."""
    client.enqueue("k", {}, queue="mail")
    assert "key" in call("queue", "purge", "mail", "--key", "", "--yes", fails=True)
    assert "key" in call("task", "ls", "mail", "pending", "--key", "", fails=True)
    with pytest.raises(InvalidTask, match="key"):
        inspector.purge("mail", key="")
    assert keys_in(inspector, State.PENDING) == {"": 1}


def test_a_task_whose_id_another_key_has_taken_since_it_was_read_is_kept(
    bench: Bench, bench_url: str
) -> None:
    with Client(bench_url, namespace=bench.namespace.prefix, timeout=LONG_S) as client:
        client.enqueue("k", {}, queue=bench.queue.name, task_id="t", key="globex", delay="1h")
    tasks = [ToDelete("t", state=State.SCHEDULED)]
    assert bench.run(delete_tasks(bench.queue, tasks, key="acme")) == ["changed"]
    assert bench.run(delete_tasks(bench.queue, tasks, key="globex")) == ["deleted"]


def test_tasks_are_listed_and_purged_by_kind(client: Client, call: Callable[..., str]) -> None:
    for kind in ('say "é"', "other"):
        client.enqueue(kind, queue="mail")
        client.enqueue(kind, queue="mail", delay="1h")
    for state in ("pending", "scheduled"):
        (task,) = json.loads(call("task", "ls", "mail", state, "--kind", 'say "é"', "--json"))
        assert task["kind"] == 'say "é"'
    assert "empty" in call("queue", "purge", "mail", "--kind", "", "--yes", fails=True)
    assert "2 tasks of kind 'other' (1 pending, 1 sch" in call(
        "queue", "purge", "mail", "--kind", "other", "--yes"
    )


def test_pausing_a_kind_or_a_key_that_no_task_has_gets_a_warning(
    client: Client, client_url: str, namespace: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def warning(key: str) -> str:
        assert (
            main(["queue", "pause", "mail", "--key", key, "--redis", client_url, "--namespace", namespace])
            == 0
        )
        return capsys.readouterr().err

    client.enqueue("send", queue="mail")
    client.enqueue("both", queue="mail", key="both")
    assert "'send' is a kind, but queue 'mail' has no per_kind" in warning("send")
    assert warning("both") == ""
    assert warning("acme") == "warning: no pending or active task in queue 'mail' has the key 'acme'\n"
    assert warning("BOHT").endswith("has the key 'BOHT' (did you mean 'both'?)\n")


@pytest.mark.parametrize("name", ["kye", "adapted"])
def test_a_bulk_action_rejects_a_filter_that_it_does_not_have(inspector: Inspector, name: str) -> None:
    with pytest.raises(TypeError, match=f"unexpected keyword argument '{name}'"):
        inspector.run_all("mail", **{name: True})
