"""The option ``cost`` is a number, or a function of the task's arguments."""

import math

import numpy
import pytest

from chronosd import Chain, InvalidTask, Kind, connect, handler
from chronosd.testing import RecordingClient


def ask(prompt: str, max_tokens: int = 100) -> None:
    pass


@pytest.mark.parametrize(
    ("cost", "counted"),
    [(None, 1), (0, 1), (0.2, 1), (7, 7), (7.01, 8), (numpy.int64(5), 5), (10**12, 10**12)],
)
def test_a_cost_is_rounded_up_and_counts_at_least_once(cost, counted):
    client = RecordingClient()
    client.enqueue("ask", cost=cost)
    client.enqueue(Kind("ask", cost=lambda args: args and cost), {"n": 1})
    assert [record.cost for record in client.enqueued] == [counted, counted]


def test_the_function_of_a_cost_gets_the_arguments_that_it_names_and_a_call_overrides_it():
    function = handler("ask", cost=lambda prompt, max_tokens: len(prompt) + max_tokens)(ask)
    with connect(client := RecordingClient()):
        function.enqueue("hello")
        function.enqueue(max_tokens=1, prompt="hello")
        function.using(cost=0).enqueue("hello")
        function.using(cost=lambda max_tokens: max_tokens).enqueue("hello")
        client.enqueue("ask", {"prompt": "hi"})
        client.enqueue_chain(Chain().then(function.bind("hey")))
    assert [record.cost for record in client.enqueued] == [105, 6, 1, 100, 102, 103]


@pytest.mark.parametrize("cost", [-1, math.nan, math.inf, 10**12 + 1, "5", True, False, [5]])
def test_an_invalid_cost_is_rejected_wherever_it_comes_from(cost):
    for attempt in (
        lambda: handler("ask", cost=cost)(ask),
        lambda: RecordingClient().enqueue("other", cost=cost),
        lambda: RecordingClient().enqueue("other", cost=lambda _: cost),
    ):
        with pytest.raises(InvalidTask, match="cost: must be a number from 0 to 1000000000000"):
            attempt()


def test_a_mistake_in_the_function_of_a_cost_is_named():
    with pytest.raises(
        InvalidTask, match=r"cost: its function gets .* but text is not one of \(prompt, max_tokens\)"
    ):
        handler("ask", cost=lambda text: len(text))(ask)
    with pytest.raises(InvalidTask, match="cost: its function raised ZeroDivisionError"):
        RecordingClient().enqueue("other", cost=lambda _: 1 / 0)
