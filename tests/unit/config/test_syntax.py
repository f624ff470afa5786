"""Texts that are no YAML, or more YAML than a configuration needs: one line, with its place and a remedy."""

import re
import time
from itertools import pairwise
from pathlib import Path

import pytest
import yaml
from hypothesis import example, given
from hypothesis import strategies as st

from chronosd.config.load import SyntaxProblem, compose, parse
from chronosd.errors import ConfigError


def problem(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse(text, source="chronos.yaml", base=Path("/x"), env={})
    (line,) = caught.value.problems
    assert "\n" not in line
    return line.removeprefix("chronos.yaml:")


COLON = "a colon is not allowed here; if it belongs to the value of {}, quote the value"
NO_KEY = "a key is not allowed here; check the indentation, and the colon in the line above"
INDENT = "invalid YAML; check the indentation, and look for a missing or misplaced quote or colon"
NO_ESCAPE = "invalid YAML: while scanning a double-quoted scalar: found unknown escape character 'q'"
OPEN = "expected a comma, or a {} to close the {} on line 1; quote values that contain any of {{}}[],"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("queues:\n\tlow: 1\n", "2:1: a tab is not allowed here; indent with spaces"),
        ("queues:\n  low:\n\t  weight: 1\n", "3:1: a tab is not allowed here; indent with spaces"),
        ("cron: * * * * *\n", '1:7: a value that starts with * must be quoted ("*...")'),
        ("cron: */5 * * * *\n", '1:7: a value that starts with * must be quoted ("*...")'),
        ("a: *all\n", '1:4: unknown alias *all; a value that starts with * must be quoted ("*all")'),
        ("a: @daily\n", "1:4: a value that starts with @ must be quoted"),
        ("a: `x`\n", "1:4: a value that starts with ` must be quoted"),
        ("handlers:\n  email:send: mail:\n", f"2:19: {COLON.format('email:send')}"),
        ("a: b: c\n", f"1:5: {COLON.format('a')}"),
        ("a: {w: ${W}}\n", "1:9: a ${...} inside { } or [ ] must be quoted"),
        ("a: [${W}]\n", "1:6: a ${...} inside { } or [ ] must be quoted"),
        ("a: 1\n b: 2\n", f"2:3: {NO_KEY}"),
        ("queues\n  low: 1\n", f"2:6: {NO_KEY}"),
        ("a: - b\n", "1:4: a list cannot begin here; start it on a new line"),
        ("a: [1, 2\nb: 3\n", f"2:2: {OPEN.format(']', '[')}"),
        ("a: {b: 1\n", f"2:1: {OPEN.format('}', '{')}"),
        ("a: 'b\n", "1:4: the closing quote of this value is missing"),
        ("a: 'b'c\n", f"1:7: {INDENT}"),
        ("- a\nb: 1\n", f"2:1: {INDENT}"),
        ("a: 1\n---\nb: 1\n", "2:1: a second document begins here; only one is allowed"),
        ("", "1:1: the file is empty; queues and handlers are required"),
        ("# only a comment\n", "1:1: the file is empty; queues and handlers are required"),
        ("---\n", "2:1: must be a mapping of keys such as queues and handlers (got nothing)"),
        ("- a\n- b\n", "1:1: must be a mapping of keys such as queues and handlers (got a list)"),
        ("\n\nword\n", "3:1: must be a mapping of keys such as queues and handlers (got \"word\")"),
        ("a: &x [*x]\n", "1:8: *x is inside the value that it refers to"),
        ('a: "\\q"\n', f"1:6: {NO_ESCAPE}"),
        ("a: \x07\n", "1:4: control character U+0007; remove it"),
        ("a: {\ufeff\t", "1:5: control character U+FEFF; remove it"),
    ],
)  # fmt: skip
def test_a_text_that_is_no_yaml_is_one_line_that_names_the_remedy(text: str, said: str) -> None:
    assert problem(text) == said


def test_aliases_that_multiply_are_stopped(caplog: pytest.LogCaptureFixture) -> None:
    """Nine lists of nine aliases, nine deep: 387 million values out of 600 bytes."""
    names = "abcdefghi"
    bomb = "a: &a [" + ", ".join(["x"] * 9) + "]\n"
    bomb += "".join(f"{n}: &{n} [{', '.join(['*' + m] * 9)}]\n" for m, n in pairwise(names))
    started = time.thread_time()
    with pytest.raises(ConfigError) as caught:
        parse(bomb, source="chronos.yaml", base=Path("/x"), env={})
    assert any(
        "the file has more than 100,000 values after expanding aliases" in p for p in caught.value.problems
    )
    assert len(caught.value.problems) < 20
    assert time.thread_time() - started < 5


@pytest.mark.parametrize("opening", ["[", "{a: ", "- ", "? "])
def test_nesting_without_end_is_stopped_and_never_overflows_a_stack(opening: str) -> None:
    for depth in (100, 2_000, 20_000, 150_000):
        started = time.thread_time()
        assert problem("a:\n  " + opening * depth).split(":")[0].isdigit()
        assert time.thread_time() - started < 10


@given(
    st.text(alphabet=st.sampled_from("ab:*&![]{}#|>'\"%@`-?,. \t\n\r$\\01~<é\u2028\ufeff\x00"), max_size=60)
)
@example("a: !<\n")
@example("? ")
@example("!!set {a}")
@example("&a")
@example("'\\ud800'")
@example('"\\ud800"')
def test_any_text_is_a_configuration_or_a_list_of_lines(text: str) -> None:
    problems: tuple[str, ...] = ("f:1:1: none",)
    try:
        parse(text, source="f", base=Path("/x"), env={})
    except ConfigError as error:
        problems = error.problems
    assert problems
    assert all(line.startswith("f:") and line.isprintable() for line in problems)


@given(st.text(alphabet=st.sampled_from("ab:*&[]{}'\"- \n01~<,."), max_size=40))
@example("---")
def test_pythons_parser_and_libyaml_see_the_same_nodes(text: str) -> None:
    def seen(loader: object) -> str | None:
        try:
            # an omitted value has no position of its own
            return re.sub(r"mark=\(\d+, \d+\), text='', plain=True", "omitted", repr(compose(text, loader)))
        except SyntaxProblem:
            return None

    slow, fast = seen(yaml.SafeLoader), seen(yaml.CSafeLoader)
    # what only one of them takes is taken where it is installed; what both take means the same
    assert slow is None or fast is None or slow == fast
