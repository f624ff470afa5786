"""Which functions count as assigning a global variable, in this Python's bytecode."""

import textwrap
from functools import partial, wraps

import pytest

from chronosd.handlers.loading.assignments import assigns_global

MODULE = """
import mimetypes, types

def load():
    global model
    model = 1

def connection():
    global cached
    if cached is None:
        cached = 1
    return cached

other = types.ModuleType("other")
other.load = load

def receiver(sender):
"""


def receiver_with(body):
    names = {"__name__": "shop"}
    exec(MODULE + textwrap.indent(body, "    "), names)
    return names["receiver"]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("global model; model = 1", True),
        ("global model\nif model is None: model = 1", True),
        ("state.model = 1", True),
        ("state.models['a'] = 1", True),
        ("models[sender] = 1", True),
        ("models[0] = 1", True),
        ("load()", True),
        ("other.load()", True),
        ("model = state.model", False),
        ("sender.model = model", False),
        ("sender['a'] = model", False),
        ("connection().flush()", False),
        ("mimetypes.init()", False),
        ("receiver(sender)", False),
    ],
)
def test_assignments_are_told_from_other_statements(body, expected):
    assert assigns_global(receiver_with(body)) == expected


def test_wrappers_are_looked_through():
    receiver = receiver_with("load()")
    assert assigns_global(partial(receiver))
    assert assigns_global(receiver.__get__(object()))
    assert assigns_global(wraps(receiver)(lambda: None))
    assert not assigns_global(print)
