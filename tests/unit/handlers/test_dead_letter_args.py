"""The arguments of a dead letter never keep the ``on_dead_letter`` handler from running."""

from typing import Any

import pytest
from pydantic.dataclasses import dataclass

from chronosd import Task
from chronosd.broker.keys import Namespace
from chronosd.broker.message import decode
from chronosd.broker.tasks.dead_letter import DeadLetters
from chronosd.handlers.loading.load import make_handler


@dataclass(config={"extra": "forbid"})
class Letter:
    id: str
    kind: str
    queue: str
    error: str
    retried: int
    crashes: int
    died_at: float


def received(hook, payload):
    queue = Namespace("chronos").queue("default")
    (task,) = DeadLetters("alert", queue).following(queue, "id", "mail", "boom", payload)
    return make_handler("alert", hook).validate(decode(task.msg).payload)


def test_a_type_that_forbids_further_fields_gets_those_that_it_knows():
    def hook(task: Task[Letter]): ...

    assert received(hook, b'{"user":7}').error == "boom"


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xff", b"1,2", b"[" * 500 + b"]" * 500, b'"%b"' % (b"x" * 2**20)],
    ids=["empty", "binary", "two values", "deep", "long"],
)
def test_unusable_arguments_are_null(payload):
    def hook(task: Task[dict[str, Any]]): ...

    assert received(hook, payload)["args"] is None
