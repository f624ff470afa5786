"""A new user's mistakes are answered with their remedy."""

import io
import json
from contextlib import redirect_stdout

import pytest

from chronosd import BrokerUnavailable, Client, ResultTimeout
from chronosd.cli.toolkit.output import print_json
from chronosd.config.load import parse
from chronosd.config.pitfalls import pitfalls
from chronosd.testing import RecordingClient
from tests.support.waiting import LONG_S


def test_the_result_of_a_recorded_task_names_the_inline_fixture():
    client = RecordingClient()
    with pytest.raises(ResultTimeout, match=r"only recorded.*chronosd_inline"):
        client.result(client.enqueue("k"))


@pytest.mark.parametrize("redis", ["", "redis: redis://db"])
def test_a_file_without_a_server_warns_of_the_ignored_variable(tmp_path, redis):
    config = parse(f"queues: {{default: 1}}\nhandlers: [tasks]\n{redis}", source="c.yaml", base=tmp_path)
    assert (config.redis.url in str(pitfalls(config, {"CHRONOSD_REDIS_URL": "redis://x"}))) == (not redis)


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
    assert caplog.messages[0].startswith(f"{file}:1:1: redis: $CHRONOSD_REDIS_URL is ignored")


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
