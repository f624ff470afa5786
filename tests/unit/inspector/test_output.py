"""How a task's output is masked and formatted, wherever its text is split into pieces."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from chronosd.inspector.output import OutputMask, output_text
from chronosd.values.masks import masked

SECRETS = [
    "pg://app:hunter2@db/shop",
    "pg://app:hun@ter2@db",
    "redis://hunter2@cache",
    "https://shop.test/a?page=2&api_key=hunter2&max_tokens=5",
    "body 'token=hunter2&page=2'",
    "password=hunter2",
    "login(password='my hunter2\nline')",
    '{"user": "ada", "token": "my hunter2"}',
    '{"credentials": {\n  "user": "hunter2",\n  "pins": [1, "hunter2"]\n}}',
    "{'secret': {'name': 'hunter2'}}",
    "https://hooks.slack.com/services/T0000000/B0000000/hunter2hunter2hunter2hunter2",
    "\npassword\n  Input should be an integer [type=int, input_value='hunter2', input_type=str]",
    "\nuser\n  Field required [type=missing, input_value={'a': 1, 'pas...hunter2'}, input_type=dict]",
]
PLAIN = ["http://localhost:8000/a", "Refreshing the token\n", 'he said: "no"', "word " * 500, "x" * 2100]


def followed(batches, *, is_whole=True):
    mask = OutputMask()
    shown = [piece for batch in batches for piece in mask.add(batch)]
    return output_text([*shown, mask.end(is_whole=is_whole)])


@pytest.mark.parametrize("text", SECRETS)
def test_a_secret_that_arrives_letter_by_letter_is_masked_as_in_a_result(text):
    assert "hunter2" not in masked(text)
    assert followed(f"see {text} now") == masked(f"see {text} now")


@pytest.mark.parametrize("text", SECRETS)
def test_a_secret_that_is_cut_off_is_not_shown(text):
    for end in range(len(text)):
        assert "hun" not in followed([[text[:end]]], is_whole=False), text[:end]


@given(st.lists(st.sampled_from(SECRETS + PLAIN), max_size=6), st.data())
def test_the_masks_do_not_depend_on_where_a_text_is_split(parts, data):
    text = " ".join(parts)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(text)), max_size=20)))
    assert followed([text[a:b]] for a, b in zip([0, *cuts], [*cuts, None], strict=True)) == masked(text)


@pytest.mark.parametrize("start", ['"private_key": "', '"tokens": [', "pg://app:"])
def test_a_long_secret_stays_masked_to_its_end(start):
    batches = [[start], *[["1," * 500]] * 8, ['"hunter2"]@db' if start[-1] != '"' else 'hunter2"']]
    assert "hunter2" not in followed(batches)


@pytest.mark.parametrize("text", ["Hel", "....", "Refreshing the token\n", "Note: ", "日本語", "a=1"])
def test_ordinary_text_is_not_held_back(text):
    assert output_text(OutputMask().add([text])) == text


def test_the_mask_keeps_only_the_end_of_a_long_text():
    mask = OutputMask()
    for _ in range(100):
        mask.add(["fetch pg://app:hunter2@db: ok\n" * 33])
    assert len(mask._text) < 5000


def test_other_pieces_are_masked_and_have_their_own_lines():
    pieces = ["a", "", "b", {"token": "hunter2"}, 0, None, "http://c:80", [], "d\n", False]
    assert followed([pieces]) == 'ab\n{"token":"***masked***"}\n0\nnull\nhttp://c:80\n[]\nd\nfalse\n'
