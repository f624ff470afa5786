"""How commands are shared out among the nodes of a cluster, which are played by the tests."""

import math
from typing import Any

import pytest

from chronosd.broker.commands import redis_command
from chronosd.broker.connection.cluster import FIRST_S, MOVING, SILENT_S, Answers, Nodes
from chronosd.errors import BrokerUnavailable

URL = "redis+cluster://u:p@a:1,b:2?ssl_cert_reqs=none"
A, B, C = (f"redis://u:p@{at}?ssl_cert_reqs=none" for at in ("a:1", "b:2", "c:3"))
GONE = BrokerUnavailable("gone", maybe_enqueued=True)
GONE.__cause__ = TimeoutError()


@pytest.fixture(autouse=True)
def _time_stands_still(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("chronosd.broker.connection.cluster.monotonic", lambda: 1000.0)


def run(nodes: Nodes, key: str, answers: dict[str, Any]) -> tuple[Any, list[str]]:
    """The result of GET, and the nodes that were asked. Those without an answer are silent, and the reply to
    CLUSTER SLOTS is in ``slots``."""
    steps = nodes.run([redis_command("GET", key)])
    asked = next(steps)
    order: list[str] = []
    try:
        while True:
            replies: Answers = {}
            for node, (command,) in asked.items():
                order.append(node)
                name = "slots" if command.words[0] == "CLUSTER" else node
                replies[node] = [answers[name]] if node in answers else GONE
            asked = steps.send(replies)
    except StopIteration as end:
        (result,) = end.value
        return result, order


def test_the_nodes_of_the_url_are_asked_for_the_others_one_after_another() -> None:
    slots = [[0, 16383, [b"c", 3, b"id"]]]
    assert run(Nodes(URL, 1), "k", {B: b"", C: b"value", "slots": slots}) == (b"value", [A, B, C])


@pytest.mark.parametrize(("took_s", "added_s"), [(0.5, 0.5), (600, FIRST_S)])
def test_a_slow_first_reply_extends_the_patience_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch, took_s: float, added_s: float
) -> None:
    nodes = Nodes(URL, 1)
    steps = nodes.read_slots()
    next(steps)
    monkeypatch.setattr("chronosd.broker.connection.cluster.monotonic", lambda: 1000.0 + took_s)
    with pytest.raises(StopIteration):
        steps.send({A: [[[0, 16383, [b"c", 3, b"id"]]]]})
    assert nodes.stall_timeout_s == SILENT_S + added_s


def test_a_node_that_does_not_know_its_host_is_the_one_that_was_asked() -> None:
    for unknown in (None, b"", b"?"):
        slots = [[0, 16383, [unknown, 1, b"id"]]]
        assert run(Nodes(URL, 1), "k", {A: b"value", "slots": slots}) == (b"value", [A, A])


def test_the_newest_nodes_are_asked_first_as_those_of_the_url_may_have_left() -> None:
    nodes = Nodes(URL, 1)
    slots = [[0, 16383, [b"c", 3, b"id"]]]
    run(nodes, "k", {A: b"", C: b"value", "slots": slots})
    moved = BrokerUnavailable("MOVED 1 c:3")
    error, order = run(nodes, "k", {A: b"", C: moved, "slots": slots})
    assert (str(error), order) == (MOVING, [C, C, C])


def test_a_silent_node_is_not_asked_again_and_has_not_got_what_was_not_sent() -> None:
    nodes = Nodes(URL, 1)
    slots = [[0, 16383, [b"c", 3, b"id"]]]
    first, order = run(nodes, "k", {A: b"", "slots": slots})
    assert (str(first), first.maybe_enqueued, order) == ("gone", True, [A, C])
    again, order = run(nodes, "k", {A: b"", "slots": slots})
    assert (str(again), again.maybe_enqueued, order) == ("gone", False, [A])


def test_a_node_that_has_closed_a_connection_is_asked_again_at_once() -> None:
    nodes = Nodes(URL, 1)
    slots = [[0, 16383, [b"a", 1, b"id"]]]
    run(nodes, "k", {A: b"value", "slots": slots})
    steps = nodes.run([redis_command("GET", "k")])
    next(steps)
    with pytest.raises(StopIteration):
        steps.send({A: BrokerUnavailable("closed", maybe_enqueued=True)})
    assert run(nodes, "k", {A: b"value", "slots": slots}) == (b"value", [A, A])


def test_no_answer_of_any_node_is_an_error_of_the_call() -> None:
    with pytest.raises(BrokerUnavailable, match="gone"):
        run(Nodes(URL, 1), "k", {})


def test_an_unknown_endpoint_is_the_host_that_was_asked_with_the_port_of_the_node() -> None:
    other = A.replace("a:1", "a:7")
    answers = {A: b"", other: b"value", "slots": [[0, 16383, [None, 7, b"id"]]]}
    assert run(Nodes(URL, 1), "k", answers) == (b"value", [A, other])


def test_a_patient_call_asks_again_if_another_call_finds_the_node_answering_meanwhile() -> None:
    nodes = Nodes(URL, 1)
    slots = [[0, 16383, [b"c", 3, b"id"]]]
    run(nodes, "k", {A: b"", C: b"value", "slots": slots})
    earlier = nodes.run([redis_command("GET", "k")])
    next(earlier)
    run(nodes, "k", {})
    patient = nodes.run([redis_command("GET", "k")], wait_until=math.inf)
    (source,) = next(patient)
    asked = patient.send({source: [slots]})
    with pytest.raises(StopIteration):
        earlier.send({C: [b"value"]})
    assert isinstance(patient.send(dict.fromkeys(asked, GONE)), float), "it pauses, and does not fail"
