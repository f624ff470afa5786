"""Short texts of arguments and results."""

from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from http import HTTPStatus

import orjson
import pytest
from pydantic import SecretStr

from chronosd.values.opaque import OPAQUE
from chronosd.values.payload import encode_json
from chronosd.values.preview import MAX_BYTES, of_json, of_text, of_value


@dataclass
class Invoice:
    def __repr__(self):
        raise AssertionError("the application's code has run")


class Token(str):
    pass


def test_plain_values_are_shown_and_other_objects_only_named():
    value = {"a": (1, 2.5, None, True), "due": date(2026, 3, 1), "sum": Decimal("9.50")}
    assert of_value(value) == '{"a":[1,2.5,null,true],"due":2026-03-01,"sum":9.50}'
    assert of_value([Invoice(), SecretStr("hunter2"), Token("hunter2")]) == "[<Invoice>,<SecretStr>,<Token>]"
    assert of_value(HTTPStatus.GONE) == "HTTPStatus.GONE"


@pytest.mark.parametrize("before", ["", "x" * 200, "x" * 900_000], ids=["short", "cut", "long"])
def test_passwords_in_urls_are_masked(before):
    value = {"dsn": f"{before} postgres://app:hunter2{'x' * 200}@db", "at": "https://a.org", "to": "z@a.org"}
    for shown in (of_value(value), of_json(encode_json(value, "args"))):
        assert shown.endswith('postgres://app:***masked***@db","at":"https://a.org","to":"z@a.org"}')


def test_a_long_argument_in_a_librarys_repr_does_not_hide_the_next():
    call = {"args": repr(("body " * 100, "acme", "footer " * 50)), "kwargs": "{'cc': 'zed'}", OPAQUE: ""}
    shown = of_json(orjson.dumps(call))
    assert "', 'acme', '" in shown
    assert shown.endswith(""""kwargs":"{'cc': 'zed'}"}""")


@pytest.mark.parametrize(
    "long",
    ["x" * 2_000_000, "ü" * 400, list(range(5000)), [{"a": "x" * 900}] * 50, {str(n): n for n in range(200)}],
    ids=["text", "umlauts", "list", "nested", "dict"],
)
def test_a_long_argument_does_not_hide_the_next(long):
    shown = of_json(encode_json({"body": long, "more": long, "to": "acme"}, "args"))
    assert shown.endswith('"to":"acme"}')
    assert len(shown.encode()) <= MAX_BYTES


def test_escapes_are_undone_so_that_a_search_finds_the_text():
    assert of_json(encode_json({"to": 'R&D <"a">'}, "args")) == '{"to":"R&D <"a">"}'


@pytest.mark.parametrize("names", [("args", OPAQUE), (OPAQUE, "args")])
@pytest.mark.parametrize("secret", ["hunter2", "hunter2" * 100_000], ids=["short", "long"])
def test_the_opaque_argument_is_left_out(names, secret):
    values = {"args": "(...)", OPAQUE: secret}
    assert of_json(orjson.dumps({name: values[name] for name in names})) == '{"args":"(...)"}'


def test_a_damaged_payload_does_not_reveal_the_opaque_argument():
    assert of_json(f'{{"{OPAQUE}":"hunter2'.encode()) == "<not JSON>"


def test_any_value_gives_a_short_valid_text():
    cycle = []
    cycle.append(cycle)
    for value in (cycle, 10**5000, "\ud800", dict.fromkeys(range(10**5)), float("nan")):
        assert 0 < len(of_value(value).encode()) <= MAX_BYTES
    assert of_text("€" * 200) == "€" * 165 + "…"


def test_a_preview_has_the_widest_limits_that_fit():
    rows = [{"id": n, "name": "x" * 50} for n in range(30)]
    assert of_value({"rows": rows}) == '{"rows":' + orjson.dumps(rows[:3]).decode()[:-1] + ",…]}"
    assert of_value(list(range(1000, 1200))) == f"[{','.join(map(str, range(1000, 1020)))},…]"
    fields = {f"f{n}": n for n in range(100)}
    assert of_value([fields]) == orjson.dumps([dict(list(fields.items())[:40])]).decode()[:-2] + ",…}]"


def test_a_name_is_masked_only_where_it_is_within_a_secret():
    assert of_value({"token": {"id": "a"}, "id": "b"}) == '{"token":{"id":"***masked***"},"id":"b"}'
