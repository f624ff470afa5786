"""A result may have 1 MiB, or ``max_payload`` if that is larger, wherever its task runs."""

from contextlib import ExitStack

import pytest

from chronosd import Chain, Client, Group, TaskFailed, Worker, current_task, handler
from chronosd.testing import RecordingClient
from tests.support.waiting import LONG_S, wait_until

MIB = 1 << 20


@handler("large:text", retention="1h")
def text(size: int) -> str:
    return "x" * (size - 2)


@handler("large:length", retention="1h")
def length() -> int:
    return len(current_task().prev_result(str))


@handler("large:letter", retention="1h")
def letter(**facts) -> str:
    return facts["error"]


@pytest.fixture(params=["daemon", "Worker", "inline"])
def served(request, daemon, client, redis_url, namespace):
    """Serves the handlers with these settings, and returns a client."""

    def start(**settings):
        if request.param == "inline":
            return RecordingClient(inline=True, **settings)
        if request.param == "daemon":
            daemon(config={"handlers": [__name__], "workers": 1, **settings}).start()
        else:
            worker = Worker([text, length], redis=redis_url, namespace=namespace, **settings)
            stack.enter_context(worker)
        return client

    with ExitStack() as stack:
        yield start


@pytest.mark.parametrize(
    ("settings", "limit"), [({}, MIB), ({"max_payload": "1KiB"}, MIB), ({"max_payload": "3MiB"}, 3 * MIB)]
)
def test_a_result_of_the_limit_is_kept_and_passed_on(served, settings, limit):
    client = served(**settings)
    assert len(client.result(client.enqueue(text.bind(limit)), timeout=LONG_S)) == limit - 2
    chain = client.enqueue_chain(Chain().then(text.bind(limit)).then(length.bind()))
    assert client.result(chain, timeout=LONG_S) == limit - 2
    with pytest.raises(TaskFailed, match=f"the limit is {limit}; raise max_payload"):
        client.result(client.enqueue(text.bind(limit + 1)), timeout=LONG_S)


def test_a_small_group_whose_results_are_too_large_together_is_reported(daemon, client: Client, inspector):
    config = {"handlers": [__name__], "workers": 1, "max_payload": "20MiB"}
    daemon(config=config, on_dead_letter={"kind": "large:letter"}).start()
    group = Group().add(text.bind(17 * MIB), retention=0).add(text.bind(17 * MIB), retention=0)
    client.enqueue_group(group.on_complete(length.bind()))
    (report,) = wait_until(lambda: inspector.list_tasks("default", "completed").tasks)
    assert "exceed 32 MiB in total" in client.result(report.id)
