"""The recording clients check and record the limits and pauses of single keys and kinds."""

import asyncio

import pytest

from chronosd.errors import InvalidTask
from chronosd.testing import AsyncRecordingClient, RecordingClient


def test_the_calls_of_a_handler_and_of_both_clients_are_recorded():
    def send(task):
        task.client.pause_key(task.queue, task.key, "30s")

    client = RecordingClient(inline=True, raise_errors=True, handlers={"send": send})
    client.enqueue("send", queue="mail", key=7)
    assert asyncio.run(AsyncRecordingClient.sharing(client).limit_key("mail", 7, rate_limit="100/10s"))
    assert asyncio.run(AsyncRecordingClient.sharing(client).resume_key("mail", "7"))
    pause, limit, resume = client.key_changes
    assert (pause.action, pause.queue, pause.key, pause.pause_s) == ("pause", "mail", "7", 30)
    assert (limit.own_limit.rate_limit, resume.action) == ("10/s", "resume")
    with pytest.raises(InvalidTask, match="tasks without a key"):
        client.enqueue("send")


def test_a_burst_is_checked_and_recorded():
    client = RecordingClient()
    client.limit_key("llm", "acme", rate_limit="30000/m", burst=15_000)
    asyncio.run(AsyncRecordingClient.sharing(client).limit_key("llm", "globex", rate_limit="9/s", burst=5))
    with pytest.raises(InvalidTask, match="burst: must be a whole number"):
        client.limit_key("llm", "acme", rate_limit="9/s", burst=0)
    assert [change.own_limit.burst for change in client.key_changes] == [15_000, 5]


def test_an_inline_client_rejects_a_burst_if_the_queue_of_its_file_has_no_rate(tmp_path):
    file = tmp_path / "chronos.yaml"
    file.write_text("queues: {llm: {per_key: {rate_limit: 9/s}}, mail: 1}\nhandlers: {k: 'math:sqrt'}\n")
    with RecordingClient.from_config(file, inline=True) as client:
        assert client.limit_key("llm", "acme", burst=5)
        with pytest.raises(InvalidTask, match="rate_limit"):
            client.limit_key("mail", "acme", burst=5)
        assert client.limit_key("served_elsewhere", "acme", burst=5)


def test_a_burst_without_a_rate_is_accepted_if_the_queues_limits_are_unknown():
    assert RecordingClient().limit_key("llm", "acme", burst=5)


def test_the_pause_of_a_kind_is_recorded():
    client = RecordingClient()
    assert [client.pause_kind("mail", "send"), client.pause_kind("mail", "send")] == [True, False]
    assert asyncio.run(AsyncRecordingClient.sharing(client).pause_kind("crm", "send"))
    assert [client.resume_kind("mail", "send"), client.resume_kind("mail", "send")] == [True, False]
    assert client.paused_kinds == {("crm", "send")}
    with pytest.raises(InvalidTask, match="kind: must not be empty"):
        client.pause_kind("mail", "")


def test_an_inline_client_rejects_what_the_queue_of_its_file_does_not_support(tmp_path):
    file = tmp_path / "chronos.yaml"
    file.write_text("queues: {ledger: {per_key: {ordered: true}}}\nhandlers: {k: 'math:sqrt'}\n")
    with (
        RecordingClient.from_config(file, inline=True) as client,
        pytest.raises(InvalidTask, match="ordered"),
    ):
        client.limit_key("ledger", "a", max_in_flight=2)
