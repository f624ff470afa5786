"""Reads a line as a Procfile, a systemd unit or a shell script has it. Nothing in it is executed."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import PurePath

import yaml

from chronosd.errors import ChronosError

VARIABLE = re.compile(r"\$(?:(?P<bare>[A-Za-z_]\w*)|\{(?P<name>[A-Za-z_]\w*)(?::?[-=](?P<default>[^}]*))?\})")
ASSIGNMENT = re.compile(r"([A-Za-z_]\w*)=(.*)", re.DOTALL)

_LABEL = re.compile(r"^\s*(?:ExecStart\s*=\s*[-+!:]*|command\s*=|CMD\s|ENTRYPOINT\s|[\w-]+:)\s*")
_SUBSTITUTION = re.compile(r"\$\([^)]*\)+|`[^`]*`")
_DESCRIPTOR = re.compile(r"(?<=\s)\d(?=>)")
_COMMENT = re.compile(r"\s#\s[^'\"]*$")
_OPERATORS = ";&|<>\n"


def simple_commands(line: str) -> Iterator[list[str]]:
    """The words of each command in the line, also within ``sh -c``, without redirections."""
    words: list[str] = []
    tokens = iter(_tokens(_LABEL.sub("", line.replace("\\\n", " "))))
    for token in tokens:
        if words and PurePath(words[-1]).name in ("sh", "bash") and re.fullmatch(r"-\w*c", token):
            yield words[:-1]
            yield from simple_commands(next(tokens, ""))
            words = []
        elif not token or token.strip(_OPERATORS):
            words.append(token)
        elif "<" in token or ">" in token:
            next(tokens, None)
        else:
            yield words
            words = []
    yield words


def _tokens(line: str) -> list[str]:
    if line.startswith(("[", '"', "'")):  # as in a Dockerfile or a Compose file
        with suppress(yaml.YAMLError):
            value = yaml.load(line, yaml.BaseLoader)  # every word stays text
            if isinstance(value, list):
                return [str(word) for word in value]
            line = str(value)
    line = _DESCRIPTOR.sub("", _SUBSTITUTION.sub("$(...)", _COMMENT.sub("", line)))
    lexer = shlex.shlex(line, posix=True, punctuation_chars=_OPERATORS)
    lexer.whitespace, lexer.whitespace_split, lexer.commenters = " \t\r", True, ""
    try:
        return list(lexer)
    except ValueError as error:
        raise ChronosError(f"cannot split the command into words: {str(error).lower()}") from None


def name_of(variable: re.Match[str]) -> str:
    """The name in a match of `VARIABLE`."""
    return variable["bare"] or variable["name"]


def expand_known(word: str, env: Mapping[str, str]) -> str:
    """Replaces the variables that are set or have a default, and leaves the others."""

    def replace(variable: re.Match[str]) -> str:
        if variable["default"] is not None:
            return env.get(name_of(variable)) or variable["default"]
        return env.get(name_of(variable), variable[0])

    return VARIABLE.sub(replace, word)


def expand(word: str, env: Mapping[str, str]) -> str:
    """Replaces all variables. Raises ChronosError if the value cannot be known."""
    if "$(" in word:
        raise ChronosError("the command has a $(...), which is not executed; write its value instead")
    for variable in VARIABLE.finditer(word):
        if variable["default"] is None and name_of(variable) not in env:
            raise ChronosError(f"the command needs ${name_of(variable)}; set it, or write its value instead")
    return expand_known(word, env)
