"""Values that are valid but probably not meant get a warning, and usual spellings are accepted."""

from __future__ import annotations

import uuid

import pytest
from click.testing import CliRunner

from chronosd import RetryIn
from chronosd.broker.tasks.options import warn_of_unix_time
from chronosd.cli.task.actions import run_all
from chronosd.testing import run

RESET = "1798353033"
"""As in the header X-RateLimit-Reset."""


@pytest.fixture(autouse=True)
def _queue(client):
    client.enqueue("k", queue="q")


@pytest.mark.parametrize("length", [RESET, int(RESET), float(RESET)])
def test_a_pause_for_a_unix_time_is_applied_with_a_warning(client, caplog, length):
    assert client.pause_key("q", "acme", length)
    (warning,) = caplog.messages
    assert "57 years" in warning
    assert "resume" in warning


def test_a_delay_that_is_a_unix_time_gets_one_warning(client, caplog):
    warn_of_unix_time.cache_clear()
    client.enqueue_many([("k", n, {"delay": int(RESET) + n}) for n in range(3)])
    (warning,) = caplog.messages
    assert warning.startswith("delay: the number looks like a Unix time")


def test_a_handler_that_waits_for_a_unix_time_gets_a_warning(caplog):
    def postpones(task):
        raise RetryIn(RESET)

    warn_of_unix_time.cache_clear()
    run(postpones)
    run(lambda task: task.sleep("reset", RESET))
    assert [text.partition(":")[0] for text in caplog.messages if "Unix time" in text] == ["RetryIn", "sleep"]


def test_a_rate_with_a_thousands_separator_is_applied_with_a_warning(client, caplog):
    assert client.limit_key("q", "acme", rate_limit="1.000/h")
    (warning,) = caplog.messages
    assert "1.000/h is read as 1/h; write 1000/h or 1/h" in warning


def test_unambiguous_values_get_no_warning(client, caplog):
    for length in ("30", 86_400, "20000d", 100 * 365 * 86_400):
        client.pause_key("q", "acme", length)
    for rate in ("1000/h", "0.125/s", "1.5/s", "1000.000/h"):
        client.limit_key("q", "acme", rate_limit=rate)
    assert not caplog.messages


def test_the_rate_of_a_bulk_rerun_gets_the_warning(client_url, namespace):
    words = ["q", "--rate", "1.000", "--redis", client_url, "--namespace", namespace]
    assert "write 1000/s or 1/s" in CliRunner().invoke(run_all, words).output


@pytest.mark.parametrize("key", [42, 0, uuid.UUID(int=7)])
def test_queue_keys_takes_every_type_of_key(client, inspector, key):
    client.enqueue("k", queue="q", key=key)
    assert [(one.key, one.pending) for one in inspector.queue_keys("q", key=key).keys] == [(str(key), 1)]


@pytest.mark.parametrize("space", ["\u00a0", "\u202f", "\u3000"])
def test_the_name_of_a_schedule_may_contain_any_space(client, space):
    client.schedule(name := f"daily{space}report", "k", every="1d")
    assert client.unschedule(name)
