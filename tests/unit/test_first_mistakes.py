"""A new user's mistakes are answered with their remedy."""

import io
import json
import pickle
from contextlib import redirect_stdout

import pytest

from chronosd import BrokerUnavailable, Client, ResultTimeout
from chronosd.cli.main import main
from chronosd.cli.toolkit.output import print_json
from chronosd.config.load import parse
from chronosd.config.pitfalls import pitfalls
from chronosd.functions.function import Enqueued
from chronosd.handlers.durable.error_codec import encode_error, rebuild_error
from chronosd.handlers.loading.imports import Importer, ImportPathError
from chronosd.testing import RecordingClient
from tests.support.waiting import LONG_S


def test_the_result_of_a_recorded_task_names_the_inline_fixture():
    client = RecordingClient()
    with pytest.raises(ResultTimeout, match=r"only recorded.*chronosd_inline"):
        client.result(client.enqueue("k"))


@pytest.mark.parametrize(
    ("queues", "count"), [("['${QUEUES}']", 1), ("{'${QUEUES}': 2}", 1), ("${QUEUES}", 0)]
)
def test_a_queue_with_a_comma_in_its_name_gets_a_warning(tmp_path, queues, count):
    env = {"QUEUES": "a,b"}
    config = parse(f"queues: {queues}\nhandlers: [tasks]", source="c.yaml", base=tmp_path, env=env)
    assert ["one queue with a comma" in line for line in pitfalls(config, env)] == [True] * count


def test_a_client_s_warning_of_the_ignored_variable_begins_with_the_file(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("CHRONOSD_REDIS_URL", "embedded://")
    (file := tmp_path / "chronos.yaml").write_text("queues: [default]\nhandlers: [tasks]")
    Client.from_config(file).close()
    assert caplog.messages[0].startswith(f"{file}:1:1: redis: is not set, so $CHRONOSD_REDIS_URL")


@pytest.mark.integration
@pytest.mark.parametrize("declarations", [False, True])
def test_the_error_for_a_stopped_embedded_server_begins_with_the_remedy(tmp_path, declarations):
    with (
        Client(f"embedded://{tmp_path}", declarations=declarations, timeout=LONG_S) as client,
        pytest.raises(BrokerUnavailable, match=r"^start `chronosd run` first"),
    ):
        client.enqueue("k")


def test_json_is_utf_8_whatever_the_code_page():
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), "cp1252", "backslashreplace")) as pipe:
        print_json("é😀")
    assert json.loads(pipe.buffer.getvalue()) == "é😀"


@pytest.mark.parametrize(
    ("words", "counterpart"),
    [
        ("worker -A app", "`chronosd run`"),
        ("logs -f", "journalctl"),
        ("task retry 7", "'run' to run one task again"),
        ("task ls default failed", "a failed task is in the state 'archived'"),
        ("task run-all default --state failed", "a failed task is in the state 'archived'"),
    ],
)
def test_a_word_of_other_queues_is_answered_with_its_counterpart(capsys, words, counterpart):
    assert main(words.split()) == 2
    out, err = capsys.readouterr()
    assert out == ""
    assert counterpart in err


@pytest.mark.parametrize("module", ["string", "json.decoder", "no_such_module"])
def test_a_file_name_in_place_of_a_module_is_answered_with_the_module(module):
    with pytest.raises(ImportPathError, match=rf"omit \.py.*: {module}$"):
        Importer([]).module(f"{module}.py")


def test_get_names_result_without_becoming_an_attribute():
    info = RecordingClient().enqueue("k")
    for task, counterpart in (info, r"client\.result"), (Enqueued(info, None, int), r"\.result"):
        with pytest.raises(AttributeError, match=f"write {counterpart}"):
            task.get()
        with pytest.raises(AttributeError, match="object has no attribute 'other'"):
            task.other()
        assert "get" not in dir(task)
        assert pickle.loads(pickle.dumps(task)) == info


def test_an_enqueued_task_in_a_stored_error_has_no_get_either():
    stored = encode_error(ValueError(RecordingClient().enqueue("k")), with_details=True, with_bodies=False)
    (task,) = rebuild_error(stored, pytest.fail, pytest.fail).args
    assert task.kind == "k"
    assert not hasattr(task, "get")
