"""An argument that would lose a field is rejected."""

from dataclasses import dataclass

import pytest
from pydantic import BaseModel

from chronosd import InvalidTask, Kind, handler
from chronosd.handlers.outcome import Succeeded, from_result
from chronosd.testing import RecordingClient
from tests.support.apps.application import own_application  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("own_application")


@dataclass
class Refund:
    order: int


@dataclass
class Partial(Refund):
    cents: int


class RefundModel(BaseModel):
    order: int


class PartialModel(RefundModel):
    cents: int


def enqueue_function(hint, value):
    def refund(request): ...

    refund.__annotations__ = {"request": hint}
    return handler("refund")(refund).bind(value).payload


def enqueue_kind(hint, value):
    return RecordingClient().enqueue(Kind("refund", hint), value)


@pytest.mark.parametrize("enqueue", [enqueue_function, enqueue_kind])
@pytest.mark.parametrize(("base", "subclass"), [(Refund, Partial), (RefundModel, PartialModel)])
def test_a_subclass_with_an_extra_field_is_rejected_until_it_is_declared(enqueue, base, subclass):
    value = subclass(order=7, cents=500)
    with pytest.raises(InvalidTask, match=f"without cents; add {subclass.__name__} to the declared type"):
        enqueue(base, value)
    assert enqueue(base | subclass, value)
    assert enqueue(base, base(order=7))


def test_a_result_is_still_stored():
    assert from_result(Partial(7, 500), Refund) == Succeeded(b'{"order":7,"cents":500}')
