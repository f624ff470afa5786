"""Pages and commands mask secrets, and the stored task keeps them."""

import html
import json
import re
from base64 import b64decode

import pytest

from chronosd import Chain
from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.keys import Field
from chronosd.cli.main import main
from tests.support.interfaces.views import page
from tests.support.queues.ends import archive, retain, retry_later

ARGS = {"dsn": "pg://app:hunter2@db", "max_tokens": 5, "password": "hunter2"}
SHOWN = '{"dsn":"pg://app:***masked***@db","max_tokens":5,"password":"***masked***"}'


@pytest.fixture
def say(bench_url, namespace, capsys):
    def run(line, *words, code=0):
        assert main([*line.split(), *words, "--redis", bench_url, "--namespace", namespace]) == code
        out, run.err = capsys.readouterr()
        return out if code == 0 else run.err

    return run


@pytest.fixture
def read(bench_url, namespace):
    return lambda path: html.unescape(page(bench_url, namespace, path))


@pytest.fixture
def tasks(bench, client):
    payload = json.dumps(ARGS, separators=(",", ":")).encode()
    for task_id, end in {"dead": archive, "kept": retain, "failed": retry_later}.items():
        run = bench.take(task_id, payload=payload, retention=3600)
        bench.run(end(bench, run, bench.stored(task_id)))
    bench.take("active", payload=payload)
    client.enqueue("send", ARGS, queue="q", task_id="new", headers={"authorization": "hunter2"})
    client.enqueue("send", ARGS | {"text": "x" * 100_000}, queue="q", task_id="long")
    client.schedule("nightly", "send", ARGS, every="1d", queue="q")


@pytest.mark.usefixtures("tasks")
def test_every_page_with_arguments_masks_them(read):
    lists = [f"/queues/q?state={state}" for state in ("pending", "active", "retry", "archived", "completed")]
    for path in (*lists, "/active", "/dead", "/find?q=max_tokens", "/schedules"):
        text = read(path)
        assert (SHOWN in text, "hunter2" in text) == (True, False), path
    for task_id in ("dead", "kept", "failed", "active", "new", "long"):
        text = read(f"/tasks/q/{task_id}")
        assert ('"max_tokens": 5' in text, "hunter2" in text) == (True, False), task_id


@pytest.mark.usefixtures("tasks")
def test_every_command_with_arguments_masks_them(say):
    for line in ("task ls", "task show new", "task show dead", "schedule ls"):
        for text in (say(line), say(f"{line} --json")):
            assert ("max_tokens" in text, "hunter2" in text) == (True, False), line
    for line in ("task ls --json --brief", "task errors", "task errors --json", "top --json"):
        assert "hunter2" not in say(line), line
    assert json.loads(say("task show dead --json"))["raw"] == ""


@pytest.mark.usefixtures("tasks")
def test_reveal_the_inspector_and_a_rerun_have_the_values(say, inspector):
    assert '"password":"hunter2"' in say("task show dead --reveal")
    assert json.loads(say("task show dead --json --reveal"))["args"] == ARGS
    assert json.loads(say("task ls q archived --json --reveal"))[0]["args"] == ARGS
    say("task run dead")
    assert inspector.show_task("q", "dead").args == ARGS
    assert json.loads(inspector.list_tasks("q", "completed").tasks[0].args_text) == ARGS


@pytest.mark.usefixtures("tasks")
def test_a_search_does_not_tell_whether_a_guess_is_right(read):
    def found(path):
        return set(re.findall(r'tasks/q/(\w+)"', read(path)))

    for search in ("/find?q=", "/queues/q?state=pending&text="):
        assert found(f"{search}hunt") == found(f"{search}app:h") == set()
        assert found(f"{search}pg://app:") >= {"new", "long"}


def test_steps_signals_and_cursors_are_masked(bench, say, read):
    bench.add("a")
    value = json.dumps({"token": "hunter2", "page": "seven"})
    long = json.dumps({"token": "hunter2", "text": "x" * 2000})
    fields = {f"{Field.STEP}login": value, f"{Field.STEP}long": long, f"{Field.SIGNAL}go": value}
    fields[f"{Field.STEP}get_token"] = json.dumps("hunter2" * 200)
    bench.redis.hset(bench.queue.task("a"), mapping=fields | {Field.CURSOR: value})
    for text in (say("task show q a"), say("task show q a --json"), read("/tasks/q/a")):
        assert (text.count("seven") >= 3, "hunter2" in text) == (True, False)


def test_the_later_tasks_of_a_chain_are_masked_in_json(client, say):
    first = client.enqueue_chain(Chain().then("a", {}).then("b", ARGS))
    shown = json.loads(say("task show --json", f"{first.id.partition(':')[0]}:0"))
    (link,) = shown["message"]["workflow"]["chain"]
    assert (b64decode(link["payload"]).decode(), shown["raw"]) == (SHOWN, "")


def test_the_page_of_a_kind_shows_no_secret_of_its_declaration(bench, read):
    options, defaults = {"unique": "1h", "headers": {"authorization": "hunter2"}}, {"dsn": "hunter2"}
    kind = PublishedKind(options, (), ["dsn"], defaults, {"defaults": defaults})
    bench.run(Publication(bench.namespace, ["q"], {"secrets:sync": kind}).store())
    assert "authorization" in read("/kinds/secrets:sync")
    assert "hunter2" not in read("/kinds/secrets:sync") + read("/kinds")


def test_enqueue_refuses_the_masked_output_of_a_listing(say, inspector):
    assert "task show ID --reveal" in say("enqueue send", SHOWN, code=2)
    assert inspector.queue_names() == ()


def test_json_with_a_mask_has_a_note_that_names_reveal(say, client):
    client.enqueue("send", ARGS, queue="q", task_id="secret")
    client.enqueue("send", {"to": "ada"}, queue="open", task_id="plain")
    for line, has_note in {
        "ls q": True,
        "show secret": True,
        "ls q --reveal": False,
        "ls open": False,
        "show plain": False,
    }.items():
        say(f"task {line} --json")
        assert ("--reveal" in say.err) == has_note, line


@pytest.mark.parametrize("option", ["--key", "--search", "--outcome", "--since", "--until"])
def test_a_listing_takes_one_value_of_each_filter(say, option):
    assert "takes only one value" in say("task ls --history", option, "1h", option, "2h", code=2)
