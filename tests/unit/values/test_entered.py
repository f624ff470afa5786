"""Reading the JSON that an operator has entered, without changing a value."""

import json
from datetime import date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal

import pytest
from pydantic import AfterValidator, BaseModel, Field, PlainSerializer, StrictFloat, TypeAdapter

from chronosd.cli.task.signal_value import signal_value
from chronosd.errors import InvalidPayload, InvalidTask
from chronosd.values.entered import check_copy, check_dates, read_plain, read_typed

LONG = "12345678901234567.89"


class Order(BaseModel):
    amount: Decimal
    share: float = 0


def read_as(hint, text):
    """Returns the value and its encoded form, and the function that has read it."""
    adapter = TypeAdapter(hint)

    def read(payload):
        try:
            return adapter.validate_json(payload)
        except ValueError as error:
            raise InvalidPayload(str(error)) from None

    value = read_typed(text, read)
    return value, adapter.dump_json(value), read


@pytest.mark.parametrize(
    ("hint", "text", "encoded"),
    [
        (list[Decimal], f"[{LONG}, 1.10, 7]", f'["{LONG}","1.10","7"]'),
        (dict[str, Decimal | None], f'{{"{LONG}": -{LONG}}}', f'{{"{LONG}":"-{LONG}"}}'),
        (Order, '{"amount": 0.10, "share": 0.10}', '{"amount":"0.10","share":0.1}'),
        (tuple[str, Decimal], '["a \\" 1.50", 1.50]', '["a \\" 1.50","1.50"]'),
        (tuple[Any, Decimal, Any, Decimal], "[0.10, 0.10, 0.10, 2.50]", '[0.1,"0.10",0.1,"2.50"]'),
        (tuple[bool, int | bool, Any], "[true, false, true]", "[true,false,true]"),
        (list[int], "[9007199254740993]", "[9007199254740993]"),
        (float, "0.10000000000000001", "0.1"),
        (Any, "[0.1, 1.50, 1e2]", "[0.1,1.5,100.0]"),
    ],
)
def test_numbers_keep_their_value_and_decimals_their_digits(hint, text, encoded):
    assert read_as(hint, text)[1].decode() == encoded


def test_many_untyped_numbers_that_equal_decimals_take_no_more_readings_than_few():
    adapter, readings = TypeAdapter(list[tuple[Decimal, float, Any]]), []

    def read(payload):
        readings.append(payload)
        return adapter.validate_json(payload)

    rows = read_typed(f"[{', '.join(['[0.10, 0.10, 0.10]'] * 50)}]", read)
    assert {repr(row) for row in rows} == {"(Decimal('0.10'), 0.1, 0.1)"}
    assert len(readings) == 4


Money = Annotated[Decimal, Field(decimal_places=2)]


def read_rows(row_type, rows):
    """Returns the rows as they are read, and how many readings that has taken."""
    adapter, readings = TypeAdapter(list[row_type]), []

    def read(payload):
        readings.append(len(payload))
        try:
            return adapter.validate_json(payload)
        except ValueError:
            raise InvalidPayload("invalid") from None

    return read_typed(f"[{', '.join(rows)}]", read), len(readings)


@pytest.mark.parametrize("decimal", [Decimal, Money])
@pytest.mark.parametrize("other", [Any, StrictFloat, Annotated[StrictFloat, Field(ge=1)]])
def test_400_rows_whose_decimal_recurs_keep_their_digits_in_a_few_readings(decimal, other):
    class Row(BaseModel):
        unit_price: decimal = Field(alias="unitPrice")
        raw_price: other = Field(alias="rawPrice")

    prices = [f"{n // 2 + 1}.{'00' if n % 4 < 2 else '50'[: n % 2 + 1]}" for n in range(400)]
    rows, readings = read_rows(Row, [f'{{"rawPrice": {price}, "unitPrice": {price}}}' for price in prices])
    assert [(str(row.unit_price), row.raw_price) for row in rows] == [(p, float(p)) for p in prices]
    assert readings < 30


def test_rows_of_two_types_keep_their_digits_or_are_rejected_with_a_remedy_that_works():
    def row_type(decimal):
        return tuple[Literal["price"], decimal] | tuple[Literal["weight"], StrictFloat]

    entered = ['["price", 0.10]', '["weight", 0.10]'] * 200
    expected = ["0.10", "0.1"] * 200
    assert [str(number) for _, number in read_rows(row_type(Decimal), entered)[0]] == expected
    with pytest.raises(InvalidTask, match=r"args\[\d+]\[1]: the number may lose digits; put each Decimal in"):
        read_rows(row_type(Money), entered)
    quoted = [json.dumps(["price", "0.10"]), entered[1]] * 200
    assert [str(number) for _, number in read_rows(row_type(Money), quoted)[0]] == expected


@pytest.mark.parametrize(("amount", "note"), [("1.50", "1.5"), ("12345678901234567.89", "12345678901234567")])
def test_a_decimal_keeps_its_digits_if_quotes_around_all_numbers_would_select_another_type(amount, note):
    adapter = TypeAdapter(tuple[str, str] | tuple[Decimal, Any])
    assert repr(read_typed(f"[{amount}, {note}]", adapter.validate_json)) == f"(Decimal('{amount}'), {note})"


def test_a_decimal_keeps_its_digits_if_a_validator_moves_an_untyped_number_to_its_path():
    swapped = Annotated[tuple[Decimal, Any], AfterValidator(lambda pair: pair[::-1])]
    value = read_typed("[0.10, 0.10]", TypeAdapter(swapped).validate_json)
    assert repr(value) == "(0.1, Decimal('0.10'))"


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (float, LONG),
        (float, "9007199254740993"),
        (int, "9007199254740993.0"),
        (Any, f"[{LONG}]"),
        (Order, f'{{"amount": {LONG}, "share": {LONG}}}'),
        (float, "1e-400"),
    ],
)
def test_a_number_that_would_be_rounded_is_rejected(hint, text):
    with pytest.raises(InvalidTask, match="would be rounded"):
        read_as(hint, text)


@pytest.mark.parametrize(
    ("hint", "text"), [(int, "true"), (list[float], "[1, false]"), (Order, '{"amount": 1, "share": true}')]
)
def test_a_boolean_is_not_taken_for_a_number(hint, text):
    with pytest.raises(InvalidTask, match=r"expected a number, got (true|false)"):
        read_as(hint, text)


@pytest.mark.parametrize("read", [read_plain, signal_value, lambda text: read_as(list[Order], text)])
def test_a_field_that_is_given_twice_is_rejected(read):
    with pytest.raises(InvalidTask, match="'amount' is given more than once"):
        read('[{"share": 1, "amount": 1, "amount": 100}]')


def test_without_a_type_only_a_number_that_changes_is_rejected():
    assert read_plain(f'[0.1, 1.50, 9007199254740993, "{LONG}"]') == [0.1, 1.5, 9007199254740993, LONG]
    with pytest.raises(InvalidTask, match="would be rounded"):
        read_plain("1e99999999999999999999999")


@pytest.mark.parametrize(
    ("hint", "text"),
    [
        (datetime, "20270228"),
        (datetime, '"20270228"'),
        (list[datetime], "[1803772800000]"),
        (tuple[int, date], "[0, 0]"),
    ],
)
def test_a_number_is_not_taken_for_a_date(hint, text):
    with pytest.raises(InvalidTask, match="expected a date"):
        check_dates(text, *read_as(hint, text)[:2])


def test_a_number_beside_a_date_is_accepted():
    text = '[0, "1970-01-01"]'
    check_dates(text, *read_as(tuple[int, date], text)[:2])


class Masked(BaseModel):
    card: Annotated[str, PlainSerializer(lambda text: f"<{text}>")]


class Decrypted(BaseModel):
    card: Annotated[str, AfterValidator(lambda text: text.removeprefix("cipher:"))]


@pytest.mark.parametrize(
    ("model", "text"), [(Masked, '{"card": "<1>"}'), (Decrypted, '{"card": "cipher:1"}')]
)
def test_a_copy_is_rejected_if_a_stored_value_would_be_encoded_twice_or_stay_decoded(model, text):
    with pytest.raises(InvalidTask, match=r"^args\.card: "):
        check_copy(text, *read_as(model, text))
