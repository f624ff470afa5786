"""Keys that are computed from the arguments of a function."""

from dataclasses import dataclass
from typing import TypedDict
from uuid import UUID

import pytest

from chronosd import InvalidTask, Kind, connect, current_task, handler
from chronosd.testing import RecordingClient, Succeeded, run


def build(report_id: int, customer: str = "nobody"):
    return current_task().key


def test_the_function_of_a_key_gets_the_arguments_that_it_names():
    function = handler("build", key=lambda customer: customer, priority=5)(build)
    with connect(client := RecordingClient()):
        function.enqueue(1, "a")
        function.enqueue(2)
        function.using(key="b", priority=-5).enqueue(3)
        function.using(key=lambda **all: "{customer}/{report_id}".format(**all)).enqueue(4, "c")
    assert [(one.key, one.priority) for one in client.enqueued] == [
        ("a", 5),
        ("nobody", 5),
        ("b", -5),
        ("c/4", 5),
    ]
    assert run(function.bind(1, "a")) == Succeeded(b'"a"')


def test_debounced_calls_are_equal_however_their_arguments_were_passed():
    function = handler("build", debounce="5s")(build)
    with connect(RecordingClient()):
        assert function.enqueue(1).id == function.enqueue(customer="nobody", report_id=1).id
        by_customer = function.using(debounce_key=lambda customer: customer)
        assert by_customer.enqueue(1, "a").id == by_customer.enqueue(2, "a").id != by_customer.enqueue(1).id


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"key": lambda args: args}, r"key: .* by name, but args is not one of \(report_id, customer\)"),
        ({"key": lambda *args: ""}, r"\*args is not one of"),
        ({"debounce_key": lambda customer: customer}, "has no effect without debounce"),
        ({"debounce": "5s", "unique": "1h"}, "pass only one"),
        ({"priority": 1000}, "-100 to 100"),
    ],
)
def test_a_mistake_is_reported_by_the_declaration(options, said):
    with pytest.raises(InvalidTask, match=said):
        handler("build", **options)(build)


def test_an_int_or_a_uuid_is_a_key():
    function = handler("build", key=lambda report_id: report_id)(build)
    with connect(client := RecordingClient()):
        function.enqueue(0)
        function.using(key=UUID(int=1)).enqueue(1)
        merged = [function.using(key=7, debounce="5s", debounce_key=key).enqueue(1).id for key in (5, "5", 6)]
        with pytest.raises(InvalidTask, match="key: must be a string, an int or a UUID"):
            function.using(key=True).enqueue(1)
    assert [task.key for task in client.enqueued] == ["0", str(UUID(int=1)), "7", "7"]
    assert merged[0] == merged[1] != merged[2]


@pytest.mark.parametrize(
    ("option", "constant", "remedy"),
    [
        ("debounce_key", "report_id", "lambda report_id: report_id"),
        ("key", "{customer}/{report_id:03}", 'lambda customer, report_id: f"{customer}/{report_id:03}"'),
        ("key", "report-{id}", 'lambda id: f"report-{id}", using only the arguments (report_id, customer)'),
    ],
)
def test_a_constant_that_looks_like_an_argument_is_rejected(option, constant, remedy):
    with pytest.raises(InvalidTask) as raised:
        handler("build", debounce="1s", **{option: constant})(build)
    assert str(raised.value).startswith(f"{__name__}:build: {option}={constant!r} is a constant")
    assert f"; write {option}={remedy} (or, for this constant, lambda: {constant!r})" in str(raised.value)


def test_both_remedies_for_such_a_constant_work():
    function = handler("build", debounce="1s", debounce_key=lambda report_id: f"doc:{report_id}")(build)
    with connect(client := RecordingClient()):
        ids = [function.using(key=lambda: "customer").enqueue(number).id for number in (1, 2, 1)]
    assert ids[0] == ids[2] != ids[1]
    assert {task.key for task in client.enqueued} == {"customer"}


def test_a_call_rejects_a_template_that_names_an_argument():
    with pytest.raises(InvalidTask, match="is a constant"):
        handler("build")(build).using(key="report:{report_id}")


@pytest.mark.parametrize("declarations", [True, False])
def test_a_call_by_name_rejects_a_template_that_names_an_argument(declarations):
    client = RecordingClient(declarations=declarations)

    def enqueue(doc, key):
        return client.enqueue("other", {"doc": doc}, debounce="5s", debounce_key=key).id

    with pytest.raises(InvalidTask, match=r"""write debounce_key=lambda args: f"doc:{args\['doc'\]}" """):
        enqueue(1, "doc:{doc}")
    assert len({enqueue(doc, lambda args: f"doc:{args['doc']}") for doc in (1, 2, 1)}) == 2
    assert enqueue(1, "/users/{name}") != enqueue(1, "doc")


def test_a_kind_without_a_handler_rejects_a_template():
    with pytest.raises(InvalidTask, match=r"^save: debounce_key='doc:{doc}' is a constant"):
        Kind("save", debounce="5s", debounce_key="doc:{doc}")


def test_a_call_accepts_data_that_equals_a_constant_of_its_code():
    row = {"customer": "customer"}
    assert handler("build")(build).using(key=row["customer"]).bind(1).options["key"] == "customer"


@pytest.mark.parametrize("name", ["customer", "{acme}"])
def test_a_call_accepts_data_that_happens_to_look_like_an_argument(name):
    with connect(client := RecordingClient()):
        handler("build")(build).using(key=name).enqueue(1)
    assert client.enqueued[0].key == name


@pytest.mark.parametrize("constant", ["reports", '{"a":1}', "{}", 7])
def test_other_constants_are_accepted(caplog, constant):
    handler("build", key=constant)(build).using(key=constant)
    assert caplog.messages == []


@dataclass
class Report:
    customer: str


class ReportDict(TypedDict):
    customer: str


@pytest.mark.parametrize(("args_type", "read"), [(Report, "args.customer"), (ReportDict, "args['customer']")])
def test_a_kind_rejects_the_name_of_a_field(args_type, read):
    with pytest.raises(InvalidTask) as raised:
        Kind("build", args_type, key="customer")
    assert f"write key=lambda args: {read} (or" in str(raised.value)
