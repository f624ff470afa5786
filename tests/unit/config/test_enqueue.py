"""The key ``http.enqueue``: its mistakes, and what it means for reloads and producers."""

from pathlib import Path

import pytest

from chronosd.config.diff import difference
from chronosd.config.load import load_for_client, parse
from chronosd.config.pitfalls import pitfalls
from chronosd.config.schema import Config
from chronosd.errors import ConfigError


def file_with(enqueue: str) -> str:
    return f"queues: [mail]\nhandlers: {{k: m:f}}\nhttp: {{listen: '127.0.0.1:0', enqueue: {enqueue}}}\n"


def read(enqueue: str) -> Config:
    return parse(file_with(enqueue), source="chronos.yaml", base=Path("/"), env={"SECRET": "hunter2"})


MISTAKES = {
    "[k]": "http.enqueue: must be a mapping of kinds such as",
    "{k: null}": "http.enqueue.k: must be a mapping such as {} or",
    "{k: {qeue: mail}}": 'did you mean "queue"',
    "{k: {args: {n: .inf}}}": "must be a finite number",
}


@pytest.mark.parametrize("enqueue", MISTAKES)
def test_a_mistake_stops_the_daemon_but_no_producer(enqueue: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        read(enqueue)
    assert MISTAKES[enqueue] in str(caught.value)
    (tmp_path / "chronos.yaml").write_text(file_with(enqueue))
    assert list(load_for_client(tmp_path / "chronos.yaml")[0].queues) == ["mail"]


def test_proposed_arguments_get_no_secret_from_the_environment() -> None:
    assert read("{k: {args: {token: '${SECRET}'}}}").http.enqueue["k"].args == {"token": "${SECRET}"}


def test_a_reload_names_the_kinds_that_are_added_and_removed() -> None:
    lines = difference(read("{a: {}}"), read("{b: {args: {to: ada}}}")).lines
    assert lines == ("http.enqueue.a: removed", "http.enqueue.b: added (set)")


def test_a_list_without_the_console_gets_a_warning() -> None:
    (warning,) = pitfalls(read("{k: {}}"), {})
    assert "http.enqueue: has no effect without the console" in warning
    assert pitfalls(read("{k: {}}, console: true"), {}) == []
