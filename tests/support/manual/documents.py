"""Reads the README and the pages of the manual, and runs their code examples."""

import ast
import asyncio
import re
import shlex
from typing import Any

import click

from chronosd.cli.commands import chronosd
from tests.support.daemons.daemon import ROOT

SERVER = '"redis://localhost:6379/0"'
"""The Redis URL in the examples, as a Python literal."""

_FILES = [ROOT / "README.md", *sorted((ROOT / "chronosd" / "docs").glob("*.md"))]
DOCUMENTS = {file.stem: file.read_text() for file in _FILES}
"""The text of each page, keyed by the name that `chronosd help` takes, or by "README"."""


def blocks(name: str, language: str, section: str | None = None) -> list[str]:
    """The code of one language in a document, or under one of its ``##`` headings, in order."""
    text = DOCUMENTS[name]
    if section is not None:
        text = text.split(f"\n## {section}\n")[1].partition("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)


def recipe(name: str, language: str, word: str) -> str:
    """The only block of a document that contains ``word``."""
    (block,) = (block for block in blocks(name, language) if word in block)
    return block


def command_in(line: str) -> tuple[click.Command, list[str]]:
    """Returns the subcommand that a command line names, and the words after it. Fails if there is none."""
    command: click.Command = chronosd
    words = shlex.split(line, comments=True)[1:]
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        found = command.get_command(click.Context(chronosd), words[0])
        assert found is not None, line
        command, words = found, words[1:]
    return command, words


def execute(source: str, names: dict[str, Any]) -> None:
    """Runs an example, which may use ``await`` at its top level, with ``names`` as its globals."""
    coroutine = eval(compile(source, "<example>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    if coroutine is not None:
        asyncio.run(coroutine)


def acl_rules() -> list[str]:
    """Returns the ACL rules that the manual gives chronosd's Redis user, whose password is PASSWORD."""
    words = shlex.split(recipe("redis", "sh", "ACL SETUSER").replace("\\\n", ""))
    return words[words.index("chronosd") + 1 :]
