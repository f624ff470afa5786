"""An encrypting type keeps its value out of Redis wherever it is declared, and the value still arrives."""

import json
from dataclasses import dataclass
from typing import Annotated, Any

import pytest
from cryptography.fernet import Fernet
from pydantic import (
    BaseModel,
    BeforeValidator,
    Field,
    PlainSerializer,
    PlainValidator,
    SecretStr,
    field_serializer,
    model_serializer,
)
from typing_extensions import TypedDict

from chronosd import InvalidTask, Kind, handler
from chronosd.client.draft import Drafter
from chronosd.handlers.durable.steps import Steps
from chronosd.handlers.handler import make_handler
from chronosd.handlers.outcome import Rejected, from_result
from chronosd.testing import run
from chronosd.values.readers import json_reader
from chronosd.values.round_trip import encode_as, encode_value
from tests.support.apps.application import own_application  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("own_application")

IBAN = "DE02 1203"
KEY = Fernet(Fernet.generate_key())
MAX = 100_000


def encrypt(text):
    return {"fernet": KEY.encrypt(text.encode()).decode()}


def decrypt(value):
    return KEY.decrypt(value["fernet"]).decode() if isinstance(value, dict) else value


Encrypted = Annotated[str, PlainSerializer(encrypt), BeforeValidator(decrypt)]


class Encrypting:
    """An annotation that builds its own schema."""

    def __get_pydantic_core_schema__(self, source, generator):
        return generator(Encrypted)


@dataclass
class Account:
    iban: Encrypted
    scan: bytes = b""
    tags: frozenset[str] = frozenset()


class Typed(TypedDict):
    iban: Encrypted


class Model(BaseModel):
    iban: Encrypted


def identity(hint, **options):
    def f(value):
        return value

    f.__annotations__ = {"value": hint, "return": hint}
    return handler("f", **options)(f)


TYPES = [
    (Encrypted, IBAN),
    (Annotated[str, Encrypting()], IBAN),
    (Annotated[str, PlainSerializer(encrypt), PlainValidator(decrypt)], IBAN),
    (Encrypted | None, IBAN),
    (list[Encrypted], [IBAN]),
    (dict[int, Encrypted], {1: IBAN}),
    (Typed, {"iban": IBAN}),
    (Account, Account(IBAN)),
    (Account, Account(IBAN, b"\xff\x00")),
    (Model, Model(iban=IBAN)),
]


@pytest.mark.parametrize(("hint", "value"), TYPES)
def test_a_parameter_is_encrypted(hint, value):
    function = identity(hint)
    payload = function.bind(value).payload
    assert IBAN.encode() not in payload
    built = make_handler("f", function)
    assert built.validate(payload) == {"value": value}
    assert built.serialized, "chronosd enqueue must reject the kind on a host without the code"


@pytest.mark.parametrize(("hint", "value"), TYPES)
def test_the_arguments_of_a_kind_and_a_result_are_encrypted(hint, value):
    for raw in (encode_as(hint, value, "args", MAX), from_result(value, hint).result):
        assert IBAN.encode() not in raw
        assert json_reader(hint)(raw) == value


@pytest.mark.parametrize(("hint", "value"), TYPES)
def test_the_result_of_a_step_is_encrypted(hint, value):
    steps = Steps({})
    steps.ledger.is_sync = True
    assert steps.step("read", identity(hint).declaration.func, (value,), {}) == value
    assert IBAN not in json.dumps(steps.results)


def test_a_plain_dataclass_is_encrypted_without_a_declared_type():
    assert IBAN.encode() not in encode_value({"accounts": [Account(IBAN)]}, "args", MAX)


@pytest.mark.parametrize(
    ("hint", "given", "arrives"),
    [
        (Account, {"iban": IBAN}, Account(IBAN)),
        (Model, {"iban": IBAN}, Model(iban=IBAN)),
        (list[Encrypted], (IBAN,), [IBAN]),
        (Typed, {"iban": encrypt(IBAN)}, {"iban": IBAN}),
    ],
)
def test_a_value_that_is_converted_to_its_type_is_encrypted_once(hint, given, arrives):
    raw = encode_as(hint, given, "args", MAX)
    assert IBAN.encode() not in raw
    assert json_reader(hint)(raw) == arrives


def test_a_generator_loses_no_items():
    raw = from_result((iban for iban in [IBAN]), list[Encrypted]).result
    assert json_reader(list[Encrypted])(raw) == [IBAN]


def test_a_conversion_drops_no_key():
    with pytest.raises(InvalidTask, match="Account has no field limit"):
        encode_as(Account, {"iban": IBAN, "limit": 5}, "args", MAX)


def test_a_failing_serializer_neither_stores_nor_quotes_the_value():
    def unavailable(text):
        raise ConnectionError

    hint = Annotated[str, PlainSerializer(unavailable)] | int
    with pytest.raises(InvalidTask, match="a serializer") as raised:
        identity(hint).bind(IBAN)
    outcome = from_result(IBAN, hint)
    assert isinstance(outcome, Rejected)
    assert IBAN not in f"{raised.value} {outcome.error}"


def test_other_checks_still_apply_beside_a_serializer():
    with pytest.raises(InvalidTask, match="asterisks"):
        identity(tuple[Encrypted, SecretStr]).bind((IBAN, SecretStr("pin")))
    with pytest.raises(InvalidTask, match="valid string"):
        identity(Encrypted).bind(5)
    payload = identity(Account).bind(Account(IBAN, tags=frozenset("dcbae"))).payload
    assert json.loads(payload)["value"]["tags"] == [*"abcde"]


@pytest.mark.parametrize(("hint", "stored"), [(Encrypted, IBAN), (Account, {"iban": IBAN})])
def test_plain_text_that_is_already_stored_still_arrives(hint, stored):
    arrived = make_handler("f", identity(hint)).validate(json.dumps({"value": stored}).encode())["value"]
    assert getattr(arrived, "iban", arrived) == IBAN
    func = identity(hint).declaration.func
    outcome = run(lambda task: task.step("read", func, None) == arrived, steps={"read": stored})
    assert outcome.result == b"true"


def test_a_schedule_in_code_is_encrypted_and_keeps_its_id():
    function = identity(Encrypted)
    function.schedule("nightly", every="1h", args={"value": IBAN})
    first, second = (function.declaration.schedules[0].build(MAX, []) for _ in range(2))
    assert IBAN.encode() not in first.payload + first.ordered
    assert first.id == second.id


class WithMethod(BaseModel):
    iban: str

    @field_serializer("iban", mode="wrap")
    def hide(self, value, inner, info):
        return encrypt(inner(value))["fernet"]


@pytest.mark.parametrize("option", ["unique", "debounce"])
def test_a_call_cannot_compare_encrypted_arguments(option):
    drafter = Drafter("chronos", MAX)
    for call in (
        (identity(Encrypted).bind(IBAN),),
        (Kind("k", Account), Account(IBAN)),
        (Kind("k", WithMethod), WithMethod(iban=IBAN)),
        (Kind("k", list[Encrypted]), (iban for iban in [IBAN])),
    ):
        with pytest.raises(InvalidTask, match=f"{option}: no two calls would be equal"):
            drafter.draft(*call, **{option: "1h"})
        assert drafter.draft(*call, debounce="1h", debounce_key="acme")
    assert drafter.draft("f", _payload=b'{"value":"x"}', _digest="stored", **{option: "1h"}), "an outbox row"


def test_a_serializer_gets_only_the_real_value_when_calls_are_compared():
    seen = set()
    function = identity(Annotated[str, PlainSerializer(lambda text: seen.add(text) or text)], unique="1h")
    Drafter("chronos", MAX).draft(function.bind(IBAN))
    assert seen == {IBAN}


def test_a_serializer_that_only_formats_leaves_calls_comparable():
    function, drafter = (
        identity(Annotated[float, PlainSerializer(round)], unique="1h"),
        Drafter("chronos", MAX),
    )
    digests = [drafter.draft(function.bind(number)).digest for number in (1.0, 1.0, 2.0)]
    assert digests[0] == digests[1] != digests[2]


@dataclass
class Joint(Account):
    second: Encrypted = ""


class JointModel(Model):
    second: Encrypted


class Failure(TypedDict, total=False):
    error: str


class Aliased(TypedDict):
    iban: Annotated[Encrypted, Field(alias="IBAN")]


def decrypted(raw):
    return json.loads(raw, object_hook=lambda found: decrypt(found) if "fernet" in found else found)


BOTH = {"iban": IBAN, "second": IBAN}


@pytest.mark.parametrize(
    ("hint", "value", "stored"),
    [
        (dict[str, Model], {"a": JointModel(**BOTH)}, {"a": BOTH}),
        (tuple[Encrypted, Model], (IBAN, JointModel(**BOTH)), [IBAN, BOTH]),
        (
            Annotated[Account, BeforeValidator(lambda data: data)],
            Joint(**BOTH),
            BOTH | {"scan": "", "tags": []},
        ),
        (Account, Joint(**BOTH), BOTH | {"scan": "", "tags": []}),
        (list[Account] | None, [Joint(**BOTH)], [BOTH | {"scan": "", "tags": []}]),
        (Typed, {"error": "no account"}, {"error": "no account"}),
        (Typed, {"iban": IBAN, "other": Model(iban=IBAN)}, {"iban": IBAN, "other": {"iban": IBAN}}),
        (Model, {"iban": IBAN, "bank": "X"}, {"iban": IBAN, "bank": "X"}),
        (Typed | Failure, {"iban": IBAN, "bank": "X"}, {"iban": IBAN, "bank": "X"}),
        (Failure | Typed, {"iban": IBAN, "bank": "X"}, {"iban": IBAN, "bank": "X"}),
        (Aliased, {"iban": IBAN, "bank": "X"}, {"IBAN": IBAN, "bank": "X"}),
    ],
)
def test_a_result_keeps_the_fields_that_its_type_lacks_and_stays_encrypted(hint, value, stored):
    raw = from_result(value, hint).result
    assert IBAN.encode() not in raw
    assert decrypted(raw) == stored


def test_no_field_is_added_beside_an_object_that_is_encrypted_as_a_whole():
    hint = Annotated[Failure, PlainSerializer(lambda value: encrypt(json.dumps(value)))]
    assert json.loads(from_result({"detail": IBAN}, hint).result).keys() == {"fernet"}


def test_a_model_still_hides_the_fields_of_a_subclass_in_its_own_field():
    class Outer(BaseModel):
        account: Model

    raw = from_result((IBAN, Outer(account=JointModel(**BOTH))), tuple[Encrypted, Outer]).result
    assert decrypted(raw) == [IBAN, {"account": {"iban": IBAN}}]


@dataclass
class PartlyResolved:
    iban: "Encrypted"
    share: "Fraction | None" = None  # noqa: F821 - as if imported under TYPE_CHECKING
    history: "abc.Sequence[int]" = ()  # noqa: F821 - likewise


@pytest.mark.parametrize("hint", [PartlyResolved, Any])
def test_an_undefined_name_in_a_dataclass_hides_no_serializer(hint):
    raw = from_result(PartlyResolved(IBAN, 2, [1]), hint).result
    assert IBAN.encode() not in raw
    assert decrypted(raw) == {"iban": IBAN, "share": 2, "history": [1]}


def test_a_subclass_with_a_model_serializer_keeps_its_fields_in_a_dict():
    class Wrapped(Model):
        @model_serializer(mode="wrap")
        def write(self, inner):
            return inner(self)

    class Noted(Wrapped):
        note: str

    raw = from_result({"a": Noted(iban=IBAN, note="n")}, dict[str, Wrapped]).result
    assert decrypted(raw) == {"a": {"iban": IBAN, "note": "n"}}


def test_a_dict_of_models_that_stands_for_a_model_is_encrypted():
    class Bank(BaseModel):
        iban: str

    class Outer(BaseModel):
        bank: Annotated[Bank, PlainSerializer(lambda bank: encrypt(bank.iban))]

    assert IBAN.encode() not in from_result({"bank": Bank(iban=IBAN)}, Outer).result
