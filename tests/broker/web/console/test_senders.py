"""How pages and commands show a completed task that has only sent Celery's message."""

import json
import re
import sys

import pytest

from chronosd.broker.admin.kinds import Publication, PublishedKind
from chronosd.broker.tasks.finish import archive, retain
from chronosd.cli.main import main
from chronosd.config.retry import RetryDelay
from chronosd.handlers.outcome import SUCCEEDED, Rejected
from chronosd.worker.decide import decide
from tests.support.interfaces.views import page

KINDS = {"shop.send": PublishedKind(is_adapted=True), "native": PublishedKind()}


@pytest.fixture(autouse=True)
def completed(bench):
    """A task of each kind, with the same arguments."""
    bench.redis.sadd(bench.namespace.queues, "q")
    bench.run(Publication(bench.namespace, ["q"], KINDS).store())
    for task_id, kind in (("job-1", "shop.send"), ("job-2", "native")):
        run = bench.take(task_id, kind=kind, payload=b'{"args":[]}', retention=3600)
        retained, _, _ = decide(run.entry, bench.stored(task_id), SUCCEEDED, RetryDelay(1, 1))
        bench.run(retain(bench.queue, [retained]))


def test_its_page_is_not_green(bench_url, namespace):
    sender, native = (page(bench_url, namespace, f"/tasks/q/{task_id}") for task_id in ("job-1", "job-2"))
    assert '<span class="">Sent to Celery</span>' in sender
    assert '<span class="green">Completed</span>' in native


@pytest.mark.parametrize("path", ["/queues/q?state=completed", "/find?q=job"])
def test_a_list_marks_it(bench_url, namespace, path):
    rows = re.findall(r'<tr id="t-[^"]*(job-\d)"(.*?)</tr>', page(bench_url, namespace, path), re.DOTALL)
    assert {task_id: "sent to Celery" in row for task_id, row in rows} == {"job-1": True, "job-2": False}


@pytest.mark.parametrize("words", [("ls", "q"), ("ls", "q", "completed"), ("show", "q", "job-1")])
def test_a_terminal_says_so_and_scripts_keep_the_state(bench_url, namespace, capsys, monkeypatch, words):
    def say(*flags, on_terminal):
        with monkeypatch.context() as patch:
            patch.setenv("COLUMNS", "300")
            patch.setattr(sys.stdout, "isatty", lambda: on_terminal)
            assert main(["task", *words, *flags, "--redis", bench_url, "--namespace", namespace]) == 0
        return capsys.readouterr().out

    assert say(on_terminal=True).count("sent to Celery") == 1
    assert "Celery" not in say(on_terminal=False)
    assert '"state": "completed"' in json.dumps(json.loads(say("--json", on_terminal=True)))


@pytest.mark.parametrize(
    ("payload", "is_completed", "has_sent"),
    [
        pytest.param(b"null", True, True, id="no arguments"),
        pytest.param(b'{"args":[],"chronosd:opaque":"x"}', True, False, id="Celery's own task"),
        pytest.param(b'{"args":[]}', False, False, id="a dead letter"),
    ],
)
def test_only_a_completed_task_without_a_message_has_sent_one(
    bench, bench_url, namespace, payload, is_completed, has_sent
):
    run = bench.take("job-3", kind="shop.send", payload=payload, retention=3600)
    move, _, _ = decide(
        run.entry, bench.stored("job-3"), SUCCEEDED if is_completed else Rejected("no"), RetryDelay(1, 1)
    )
    bench.run(retain(bench.queue, [move]) if is_completed else archive(bench.queue, [move]))
    assert ("only sent the message" in page(bench_url, namespace, "/tasks/q/job-3")) is has_sent
    assert page(bench_url, namespace, "/find?q=job").count("sent to Celery") == 1 + has_sent
