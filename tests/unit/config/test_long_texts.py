"""Texts of any length: a parser refuses what is too long instead of reading it for minutes."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from chronosd import Client
from chronosd.config import cron
from chronosd.config.durations import parse_duration, parse_size
from chronosd.config.load import parse
from chronosd.errors import ConfigError
from chronosd.ipc.control_client import ControlClient

LONG = 60_000
"""A quadratic parser takes half a minute for so many characters; the file may have eight times as many."""

TEXTS = {
    "digits": "1" * LONG + "x",
    "dots": "1." * LONG,
    "terms": "1h" * LONG + "!",
    "blanks": "1" + " " * LONG + "x",
    "interval": "@every " + "1" * LONG + "x",
    "zone": "TZ=" + "a/" * LONG + "a 0 3 * * *",
    "list": "*/1," * LONG + "1 * * * *",
}


@pytest.mark.parametrize("read", [parse_duration, parse_size, cron.parse, cron.check_timezone])
@pytest.mark.parametrize("text", TEXTS)
def test_a_long_value_is_refused_at_once(read: Callable[[str], object], text: str) -> None:
    """Thousands of digits hung `check`, a client's `delay=`, and daemons with such a schedule in Redis."""
    began = time.thread_time()
    with pytest.raises(ValueError, match=r"^must be ") as caught:
        read(TEXTS[text])
    assert time.thread_time() - began < 2
    assert len(str(caught.value)) < 300


def test_a_url_with_a_long_host_is_refused_at_once() -> None:
    began = time.thread_time()
    with pytest.raises(ConfigError, match="must have a host name of at most 253 characters"):
        Client("redis://" + "é." * LONG)
    assert time.thread_time() - began < 2


def test_a_broken_file_with_a_long_line_does_not_keep_a_command_from_its_daemon(tmp_path: Path) -> None:
    """Commands look for three keys in a file that cannot be read, and took quadratic time over blanks."""
    file = tmp_path / "chronos.yaml"
    file.write_text(
        f"name: 'mail' # the first\ncontrol_socket: a.sock\nnamespace: a{' ' * LONG}b\nqueues: [\n"
    )
    began = time.thread_time()
    assert ControlClient.find(str(file)).own == tmp_path / "a.sock"
    assert time.thread_time() - began < 5


@pytest.mark.parametrize("first", ["{}", "{x: 1}"])
def test_merge_keys_that_multiply_are_stopped(first: str) -> None:
    """Twelve mappings that merge the one before nine times: 282 billion mappings out of 600 bytes."""
    text = f"a0: &a0 {first}\n"
    text += "".join(f"a{i}: &a{i} {{<<: [{', '.join([f'*a{i - 1}'] * 9)}]}}\n" for i in range(1, 13))
    assert "the file has more than 100,000 values after expanding aliases" in problems(text)


def test_a_long_chain_of_merge_keys_overflows_no_stack() -> None:
    text = "a0: &a0 {x: 1}\n" + "".join(f"a{i}: &a{i} {{<<: *a{i - 1}}}\n" for i in range(1, 15_000))
    assert "the file has more than 100,000 values after expanding aliases" in problems(text)


def problems(text: str) -> str:
    began = time.thread_time()
    with pytest.raises(ConfigError) as caught:
        parse(text, source="chronos.yaml", base=Path("/x"), env={})
    assert time.thread_time() - began < 20
    return "\n".join(caught.value.problems)
