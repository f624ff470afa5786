"""Commands are read as the files of a deployment have them."""

import json
import random
import re
import shlex
from textwrap import indent

import click
import pytest
import yaml
from celery import Celery
from celery.bin.celery import celery as program

from chronosd import ChronosError
from chronosd.contrib.celery.move.commands import commands_in, with_all_flags

APP = Celery(set_as_current=False)
WORKER = "celery -A proj worker"
VALUES = ("1", "007", "no", "a,b", "a, b", "w@%h", "worker", "celery", "it's", "a#b", "x=y", "a;b", "zoë")


def read(text):
    (command,) = commands_in(text)
    command = with_all_flags(command, APP)
    return {name: command.value(name) for name in command.flags}


def read_by_celery(arguments):
    flags, command = {}, program
    for _ in ("before the subcommand", "after it"):
        values, rest, given = command.make_parser(click.Context(command)).parse_args(list(arguments))
        flags |= {option.name: values[option.name] for option in given}
        if rest:
            command, arguments = program.commands[rest[0]], rest[1:]
    return {name: "true" if value is True else value for name, value in flags.items() if value is not False}


class RandomCommand:
    """Any flags of the installed Celery. ``words`` has ``<NAME>`` for each variable."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.env = {}
        role = self.random.choice(["worker", "worker", "beat"])
        self.words = ["celery", *self._flags(program, 2), role, *self._flags(program.commands[role], 6)]
        self.plain = [re.sub(r"<(\w+)>", lambda name: self.env[name[1]], word) for word in self.words]

    def _flags(self, command, most):
        for option in self.random.sample(command.params, self.random.randint(1, most)):
            flag, value = self.random.choice(option.opts), self.random.choice(VALUES)
            if self.random.random() < 0.3:
                name = f"VALUE_{len(self.env)}"
                self.env[name], value = value, f"<{name}>"
            if option.is_flag:
                yield flag
            elif self.random.random() < 0.5:
                yield from (flag, value)
            else:
                yield f"{flag}={value}" if flag.startswith("--") else flag + value

    def items(self, variable=r"${\1}"):
        return [re.sub(r"<(\w+)>", variable, word) for word in self.words]

    def text(self, line_break=" ", variable=r"${\1}"):
        first, *rest = map(self._quoted, self.items(variable))
        return first + "".join(self.random.choice([" ", "  ", line_break]) + word for word in rest)

    def _quoted(self, word):
        return self.random.choice([f'"{word}"', word if "VALUE_" in word else shlex.quote(word)])

    def halves(self):
        cut = self.random.randint(1, len(self.words) - 1)
        return self.items()[:cut], self.items()[cut:]

    def yaml(self, keys, values):
        text = yaml.safe_dump(
            dict(zip(keys, values, strict=True)) | {"cpus": 1, "image": "shop"},
            default_flow_style=self.random.choice([None, False]) if isinstance(values[0], list) else False,
            width=self.random.randint(20, 100),
            sort_keys=self.random.random() < 0.5,
        )
        return indent(text, " " * self.random.choice([0, 4]))


FORMS = {
    "procfile": lambda command: "worker: " + command.text(variable=r"$\1"),
    "script": lambda command: (
        "#!/bin/sh\n# it's late\nif true; then\n  cd .\n  exec " + command.text(" \\\n    ") + "\nfi"
    ),
    "only the lines": lambda command: command.text("\n"),
    "comments": lambda command: command.text("  # don't use -c 9\n\n  # -Q old \\\n  "),
    "systemd": lambda command: "ExecStart=/srv/bin/" + command.text(" \\\r\n  "),
    "supervisord": lambda command: "command=" + command.text("\n  ", r"%(ENV_\1)s") + "\nuser=shop",
    "dockerfile": lambda command: "ENTRYPOINT {}\nCMD {}".format(*map(json.dumps, command.halves())),
    "folded": lambda command: "command: >\n  " + command.text("\n  "),
    "folded and indented": lambda command: "command: >-\n  " + command.text("\n    "),
    "literal": lambda command: "  command: |\n    " + command.text("\n    ") + "\n  image: shop",
    "folded shell": lambda command: (
        "command: >\n  sh -c\n  " + shlex.quote("migrate &&\n  " + command.text("\n   ", r"$${\1}"))
    ),
    "yaml text": lambda command: command.yaml(["command"], [command.text()]),
    "compose": lambda command: command.yaml(["entrypoint", "command"], command.halves()),
    "kubernetes": lambda command: command.yaml(["command", "args"], command.halves()),
    "kubernetes shell": lambda command: command.yaml(
        ["command", "args"], [["sh", "-c"], [command.text(" \\\n")]]
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_random_command_has_the_flags_that_celery_finds_in_its_plain_form(form, monkeypatch):
    for seed in range(30):
        command = RandomCommand(f"{form} {seed}")
        for name, value in command.env.items():
            monkeypatch.setenv(name, value)
        text = FORMS[form](command)
        print(text)  # for a refusal
        assert read(text) == read_by_celery(command.plain[1:]), text


@pytest.mark.parametrize(
    "text",
    [
        f"set -e\n  cd .\n  {WORKER} -c 1 -Q a\n  echo done",
        f'OPTS="-c 1\n  -Q a"\n{WORKER}\n  $OPTS',
        f"B=a; N=1; {WORKER} -c ${{N:?}} -Q ${{UNSET:-${{B}}}}",
        f"command={WORKER} ; the shop's worker\n  ; -c 2\n  -c 1\n  -Q a",
        'command: ["celery", "-A", "proj"]\n        args: [worker, -c, 1, -Q, a]',
        f"args:\n  - |\n    cd .\n    {WORKER} -c 1 -Q a",
        f"worker:\n  image: shop\n  command: >\n    {WORKER}\n    -c 1 -Q a\n  volumes:\n    - .:/app",
        f"web:\n  args: [--port, 1]\nworker:\n  command: {WORKER} -c 1 -Q a",
        "- celery\n- --app=proj\n- worker\n- -c1\n- -Qa",
        f'echo "${{HOSTS[@]}}"; {WORKER} -c 1 -Q a',
    ],
)
def test_the_text_around_a_command_does_not_change_its_flags(text):
    assert read(text) == {"app": "proj", "concurrency": "1", "queues": "a"}


@pytest.mark.parametrize(
    ("text", "error"),
    [
        (f'ARGS=(-c 1)\n{WORKER} "${{ARGS[@]}}"', "${ARGS[@]}; write its items"),
        (f'ARGS=({WORKER})\nexec "${{ARGS[@]}}"', "${ARGS[@]}; write its items"),
        (f'{WORKER} "$@"', "$@; write its value"),
        (f"{WORKER} -Q %(program_name)s", "%(program_name)s; write its value"),
        (f"{WORKER} -Q %i", "%i; write its value"),
        (WORKER + " -Q '{{ queue }}'", "{{ queue }}; write its value"),
        (WORKER + " ${N:+--concurrency=1}", "${N:+--concurrency=1}; write its value"),
        (f"{WORKER} -Q %(ENV_UNSET)s", "$UNSET; set it"),
        (f"Q=$UNSET; {WORKER} -Q $Q", "$UNSET; set it"),
        (f"Q=$(hostname); {WORKER} -Q $Q", "not executed"),
        (f"{WORKER} -Q a b", "'b' is neither a flag"),
    ],
)
def test_an_error_names_the_word_that_cannot_be_read(text, error):
    with pytest.raises(ChronosError, match=re.escape(error)):
        read(text)


def test_a_password_is_not_taken_for_a_placeholder(monkeypatch):
    monkeypatch.setenv("URL", url := "redis://:$1$a%i@localhost")
    assert read("celery -b $URL worker") == {"broker": url}


@pytest.mark.parametrize(
    ("text", "unread"),
    [
        (f"{WORKER}; --token=hunter2 -phunter2", ["--token", "-p"]),
        (f"sh -c '{WORKER}' -c 1", ["-c"]),
        (f"{WORKER}\n  $UNSET\n  -c 1", ["$UNSET", "-c"]),
        (f"-c1\n{WORKER}", ["-c"]),
        (f"ARGS=(\n  {WORKER}\n)\nARGS+=(--queues a)", ["--queues"]),
        (f"set -e; {WORKER} & wait", []),
    ],
)
def test_flags_outside_the_command_are_reported(text, unread):
    assert commands_in(text)[0].unread == unread


def test_the_other_keys_of_a_service_are_not_taken_for_programs():
    (command,) = commands_in("command: nice celery -A shop worker\nrestart: always\nvolumes:\n  - .:/app")
    assert command.others == ["nice"]
