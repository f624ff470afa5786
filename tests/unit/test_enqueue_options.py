"""The code that lists enqueue options by hand, for type checkers, help and speed, agrees with the table."""

import inspect
import re
from dataclasses import fields
from importlib.resources import files
from typing import Literal, get_type_hints

import pytest

from chronosd import Chain, Kind
from chronosd.broker.keys import Field
from chronosd.broker.tasks.options import (
    HASH_OPTIONS,
    OPTIONS,
    STORED_OPTIONS,
    EnqueueOptions,
    Flow,
    FlowOptions,
    KindOptions,
    TaskOptions,
    WorkflowOptions,
    labelled_options,
)
from chronosd.cli.enqueue import enqueue
from chronosd.client.draft import _COMMON_OPTIONS
from chronosd.config.schema import ScheduleConfig
from chronosd.handlers.schedules import NamedScheduleOptions, ScheduleOptions
from chronosd.task import MAX_PRIORITY
from chronosd.testing import Recorded, RecordingClient


def names(*scopes):
    return {name for name, option in OPTIONS.items() if option.scope in scopes}


def name_of(option):
    return option.name


def lua(part):
    return (files("chronosd.broker") / "lua" / "parts" / f"{part}.lua").read_text()


def test_the_typed_dicts_have_the_options_of_their_scopes():
    assert set(EnqueueOptions.__annotations__) == names("call", "kind", "flow", "policy")
    assert set(KindOptions.__annotations__) == names("kind", "flow")
    assert set(FlowOptions.__annotations__) == names("flow")


def test_the_typed_dict_of_workflows_has_the_values_that_they_accept():
    in_call = get_type_hints(EnqueueOptions)
    expected = {
        name: in_call[name] if option.in_workflow is ... else Literal[option.in_workflow] | None
        for name, option in OPTIONS.items()
        if option.in_workflow is not None and not option.needs and name != "trace"
    }
    assert get_type_hints(WorkflowOptions) == expected


def test_a_kind_has_an_attribute_for_each_default():
    attributes = {name for name, value in vars(Kind).items() if isinstance(value, property)}
    assert attributes == names("kind", "flow")
    kind = Kind("k", **{name: name for name in attributes})
    assert {name: getattr(kind, name) for name in attributes} == {name: name for name in attributes}


def test_the_command_has_a_flag_for_each_option_but_the_trace():
    of_the_command = {
        *inspect.signature(enqueue.callback).parameters,
        "config_file",
        "redis_url",
        "namespace",
    }
    assert {flag.name for flag in enqueue.params} - of_the_command == OPTIONS.keys() - {"trace"}


def test_the_drafter_reads_each_option_outside_flow_control():
    rare = {"reuse_id"}  # reading it would slow down every call
    assert {name for name in _COMMON_OPTIONS if not name.startswith("_")} == names("call", "kind") - rare


def test_schedules_have_the_stored_options():
    assert {field.name for field in fields(TaskOptions)} == {option.stored for option in STORED_OPTIONS}
    stored = {option.name for option in STORED_OPTIONS}
    assert ScheduleConfig.model_fields.keys() & OPTIONS.keys() == stored | {"queue"}
    in_code = NamedScheduleOptions.__annotations__.keys() - ScheduleOptions.__annotations__
    assert in_code == stored & names("flow", "policy")


@pytest.mark.parametrize("option", HASH_OPTIONS, ids=name_of)
def test_a_labelled_option_has_its_own_name_from_the_call_to_the_hash(option):
    assert (option.scope, option.stored) == ("flow", option.name)
    assert option.name in Flow._fields
    assert getattr(Field, option.name.upper()) == option.name
    assert f"call('HSET', key, '{option.name}', " in lua("rank")
    assert option.name in Recorded.__dataclass_fields__


@pytest.mark.parametrize("option", HASH_OPTIONS, ids=name_of)
def test_a_labelled_option_is_recorded_shown_and_kept_in_a_workflow(option):
    value = "a" if option.values is str else option.values[-1]
    client = RecordingClient()
    client.enqueue(Kind("k", **{option.name: value}))
    assert getattr(client.enqueued[0], option.name) == value
    assert list(labelled_options({option.name: str(value)})) == [(option.label, str(value))]
    client.enqueue_chain(Chain().then("k", **{option.name: value}))
    assert getattr(client.enqueued[1], option.name) == value


@pytest.mark.parametrize("stored", ["0", "101", "-101", "1.5", "high", ""])
def test_a_priority_that_has_no_effect_or_is_invalid_is_not_shown(stored):
    assert list(labelled_options({"priority": stored})) == []


@pytest.mark.parametrize("option", STORED_OPTIONS, ids=name_of)
def test_a_stored_value_outside_the_limits_counts_as_not_set(option):
    if isinstance(values := option.values, range):
        valid, invalid = [values[0], values[-1]], [values[0] - 1, values[-1] + 1, True, 1.0, "1"]
    else:
        valid, invalid = {str: (["a", ""], ["a\n", 1]), bool: ([True, False], [1, "true"])}[values]
    for value in valid:
        assert TaskOptions.from_json({option.stored: value}).to_json() == {option.stored: value}
    for value in invalid:
        assert TaskOptions.from_json({option.stored: value}) == TaskOptions()


def test_the_index_script_has_the_same_limit_of_priorities():
    limits = re.search(r"math.max\(-(\d+), math.min\(priority, (\d+)\)\)", lua("index_member")).groups()
    assert limits == (str(MAX_PRIORITY),) * 2
