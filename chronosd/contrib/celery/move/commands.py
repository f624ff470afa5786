"""Finds ``celery worker`` and ``celery beat`` in a line, and reads their flags.

Only click's parser is used. Converting the values would already act: ``--workdir`` changes the directory, and
``--pool`` imports gevent.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import PurePath

import click
from celery import Celery
from celery.bin.celery import celery as program

from chronosd.contrib.celery.move import shell
from chronosd.errors import ChronosError

EXAMPLE = "'celery -A myproj worker'"

_PLAIN_LAUNCHER = re.compile(r"exec|env|export|-\w+|python[\d.]*")


@dataclass(frozen=True, slots=True)
class Flag:
    """A flag that was given."""

    spelling: str
    """As the user knows it: ``-S``, ``--scheduler`` or ``$CELERY_BEAT_SCHEDULER``."""
    text: str
    """Its value, with variables; ``true`` for a switch."""


@dataclass(frozen=True, slots=True)
class Command:
    """One call of Celery."""

    role: str
    """``worker`` or ``beat``."""
    flags: Mapping[str, Flag]
    rest: Sequence[str]
    """The words that have not been parsed."""
    assigned: Mapping[str, str]
    """The variables that the line sets."""
    env: Mapping[str, str]
    """All variables, before the application could add any."""
    directory: str
    """Where ``cd`` has led."""
    others: Sequence[str]
    """The programs that the line runs before or around Celery."""

    def value(self, name: str) -> str:
        """The value of a flag; empty if it was not given. Raises ChronosError for an unset variable."""
        return shell.expand(self.flags[name].text, self.env) if name in self.flags else ""

    def names(self, name: str) -> list[str]:
        """The value of a flag that is a list."""
        return [item.strip() for item in self.value(name).split(",") if item.strip()]


def commands_in(line: str) -> list[Command]:
    """The commands with the flags before their subcommand. Raises ChronosError if there is none."""
    found: list[Command] = []
    assigned: dict[str, str] = {}
    others: list[str] = []
    directory = ""
    for words in shell.simple_commands(line):
        if words[:1] == ["cd"]:
            target = shell.expand(words[-1], os.environ | assigned)
            directory = os.path.join(directory, os.path.expanduser(target))
            continue
        launchers: list[str] = []
        for index, word in enumerate(words):
            env = os.environ | assigned
            name = PurePath(shell.expand_known(word, env)).name
            if assignment := shell.ASSIGNMENT.fullmatch(word):
                assigned[assignment[1]] = shell.expand_known(assignment[2], env)
            elif _may_be_celery(name) and (call := _call(words[index + 1 :], env)):
                flags, (role, *rest) = call
                around = others + launchers[:1]
                found.append(Command(role, flags, rest, dict(assigned), env, directory, around))
                break
            elif not _PLAIN_LAUNCHER.fullmatch(name):
                launchers.append(name or word)
        else:
            others += launchers[:1]
    if not found:
        raise ChronosError(f"expected a command of Celery 5 that starts a worker or beat, such as {EXAMPLE}")
    return found


def _may_be_celery(name: str) -> bool:
    return name == "celery" or bool(shell.VARIABLE.fullmatch(name))  # such as an unset $CELERY_BIN


def _call(words: Sequence[str], env: Mapping[str, str]) -> tuple[dict[str, Flag], list[str]] | None:
    """None if the words are not Celery's arguments, as after ``sudo -u celery``."""
    try:
        flags, rest = _parse(click.Group(params=program.params), list(_spread(words, env)), env, "CELERY")
    except click.UsageError:
        return None
    if rest[:1] == ["multi"]:
        raise ChronosError(f"`celery multi` starts several workers; pass one command for each, as {EXAMPLE}")
    return (flags, rest) if rest[:1] in (["worker"], ["beat"]) else None


def _spread(words: Iterable[str], env: Mapping[str, str]) -> Iterator[str]:
    """Expands the variables that hold flags, such as $CELERYD_OPTS."""
    for word in words:
        value = shell.expand_known(word, env).strip()
        if shell.VARIABLE.fullmatch(word) and value.startswith("-"):
            yield from next(shell.simple_commands(value))
        else:
            yield word


def with_all_flags(command: Command, app: Celery) -> Command:
    """Adds the flags after the subcommand, of which the application can define more."""
    own = [*app.user_options.get(command.role, ()), *app.user_options.get("preload", ())]
    subcommand = click.Command(command.role, params=[*program.commands[command.role].params, *own])
    try:
        flags, rest = _parse(subcommand, command.rest, command.env, f"CELERY_{command.role.upper()}")
    except click.UsageError as error:
        raise ChronosError(f"`celery {command.role}` would fail: {error.format_message()}") from None
    rest = [value for word in rest if (value := shell.expand(word, command.env))]
    if not all("=" in word for word in rest):
        raise ChronosError(f"`celery {command.role}` would fail: an argument is neither a flag nor a setting")
    return replace(command, flags={**flags, **command.flags}, rest=rest)


def _parse(
    command: click.Command, words: Sequence[str], env: Mapping[str, str], prefix: str
) -> tuple[dict[str, Flag], list[str]]:
    """Celery also takes each flag from a variable, whose name begins with ``prefix``."""
    values, rest, given = command.make_parser(click.Context(command)).parse_args(list(words))
    flags = {}
    for option in command.params:
        name = str(option.name)
        if option in given:
            used = (spelling for spelling in option.opts if any(word.startswith(spelling) for word in words))
            if (value := values[name]) is not False:
                flags[name] = Flag(next(used, option.opts[-1]), "true" if value is True else str(value))
        elif variable := next(filter(env.get, (str(option.envvar), f"{prefix}_{name.upper()}")), None):
            is_on = env[variable].lower() in ("1", "true", "t", "yes", "y", "on")
            if is_on or not getattr(option, "is_flag", False):
                flags[name] = Flag(f"${variable}", f"${variable}")
    return flags, rest
