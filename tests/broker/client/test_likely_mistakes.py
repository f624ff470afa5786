"""Values that are probably not meant get an error or a warning, and usual spellings are accepted."""

import time
import uuid

import pytest
from click.testing import CliRunner

from chronosd import InvalidTask, RetryIn, State
from chronosd.cli.task.actions import run_all
from chronosd.testing import Failed, run

RESET = "1798353033"
"""As in the header X-RateLimit-Reset."""


@pytest.fixture(autouse=True)
def _queue(client):
    client.enqueue("k", queue="q")


@pytest.mark.parametrize("length", [RESET, int(RESET), float(RESET)])
def test_a_pause_for_a_unix_time_is_rejected(client, length):
    with pytest.raises(InvalidTask, match="looks like a Unix time; pass the seconds until that time"):
        client.pause_key("q", "acme", length)
    assert not client.resume_key("q", "acme")


@pytest.mark.parametrize("delay", [RESET, int(RESET), float(RESET)])
def test_a_delay_that_is_a_unix_time_is_rejected(client, delay):
    with pytest.raises(
        InvalidTask, match=r"delay: .* looks like a Unix time; subtract time.time\(\), or pass"
    ):
        client.enqueue("k", delay=delay)


def test_a_time_can_be_passed_as_the_error_advises(client):
    due = time.time() + 3600
    for option in ({"at": due}, {"delay": due - time.time()}, {"delay": "20000d"}):
        assert client.enqueue("k", **option).state is State.SCHEDULED


def test_a_handler_that_waits_for_a_unix_time_fails():
    def postpones(task):
        raise RetryIn(RESET)

    for outcome in (run(postpones), run(lambda task: task.sleep("reset", RESET))):
        assert isinstance(outcome, Failed)
        assert "looks like a Unix time; subtract time.time()" in outcome.error


def test_a_stored_sleep_for_a_unix_time_still_ends():
    def sleeps(task):
        task.sleep("reset", RESET)
        return "awake"

    assert run(sleeps, steps={"reset": None}).result == b'"awake"'


def test_a_computed_rate_that_looks_like_thousands_is_applied_with_a_warning(client, caplog):
    assert client.limit_key("q", "acme", rate_limit=f"{round(100 / 60, 3)}/s")
    (warning,) = caplog.messages
    assert "write 1667/s or 1.6670/s" in warning


def test_unambiguous_values_get_no_warning(client, caplog):
    for length in ("30", 86_400, "20000d", 100 * 365 * 86_400):
        client.pause_key("q", "acme", length)
    for rate in ("1000/h", "0.125/s", "1.5/s", "1000.000/h"):
        client.limit_key("q", "acme", rate_limit=rate)
    assert not caplog.messages


def test_the_rate_of_a_bulk_rerun_is_rejected_too(client_url, namespace):
    words = ["q", "--rate", "1.000", "--redis", client_url, "--namespace", namespace]
    assert "write 1000/s or 1/s" in str(CliRunner().invoke(run_all, words).exception)


@pytest.mark.parametrize("key", [42, 0, uuid.UUID(int=7)])
def test_queue_keys_takes_every_type_of_key(client, inspector, key):
    client.enqueue("k", queue="q", key=key)
    assert [(one.key, one.pending) for one in inspector.queue_keys("q", key=key).keys] == [(str(key), 1)]


@pytest.mark.parametrize("space", ["\u00a0", "\u202f", "\u3000"])
def test_the_name_of_a_schedule_may_contain_any_space(client, space):
    client.schedule(name := f"daily{space}report", "k", every="1d")
    assert client.unschedule(name)
