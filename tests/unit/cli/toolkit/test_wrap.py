"""Sentences are broken at spaces, and commands are not."""

import pytest

from chronosd.cli.toolkit.wrap import wrapped
from chronosd.config.shell_text import as_command


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("", ["> "]),
        ("one two six ten", ["> one two", "  six ten"]),
        ("a dead-letter-queue b", ["> a", "  dead-letter-queue", "  b"]),
        ("日本 語語 a", ["> 日本", "  語語 a"]),
        ("a\nb \x1b[2J", ["> a\\nb", "  \\x1b[2J"]),
        ("one two   six", ["> one two ", "  six"]),
        ("do " + as_command("a b"), ["> do a b"]),
        ("run: " + as_command("a b c"), ["> run:", "  a b c"]),
        ("do " + as_command("ls 'a  b' -l -a") + "; go on", ["> do", "  ls 'a  b' -l -a;", "  go on"]),
        (as_command("ls -l -a -h /tmp"), ["> ls -l -a -h /tmp"]),
    ],
)
def test_lines_fit_the_width_unless_a_word_or_command_is_wider(text: str, lines: list[str]) -> None:
    assert wrapped(text, 10, prefix="> ", indent="  ") == lines
