"""Updates the manual's reference tables from the code: ``python -m tests.support.manual.reference``.

The first column of each table comes from the code. The last column is written by hand, and is kept. A new row
gets the first line of its docstring or help, or nothing.
"""

import dataclasses
import inspect
import math
import re
from importlib import import_module

import click

import chronosd
from chronosd.broker import keys
from chronosd.cli.commands import chronosd as root_command
from chronosd.codes import CODES, ONLY_ERRORS, When
from chronosd.supervisor.signals import CAUGHT
from tests.support.daemons.daemon import ROOT
from tests.support.manual.documents import DOCUMENTS

CLASSES = ("Client", "Function", "Enqueued", "Task", "Chain", "Group", "Inspector", "Worker")
CONSTRUCTED = ("Client", "AsyncClient", "Inspector", "Worker", "Kind")
"""The classes whose rows show the parameters of their constructors."""
MODULES = (".testing", ".headers", ".hooks", ".contrib.outbox", ".contrib.django", ".contrib.celery")
INTERNAL_MEMBERS = {
    "Chain": {"check", "first", "links"},
    "Function": {"declaration"},
    "Group": {"callback", "check", "link"},
    "Task": {"earlier", "stored"},
}
DESCRIBED_ELSEWHERE = {"Enqueued": {"id", "kind", "max_retry", "queue", "retention", "state"}}
"""The fields that have no row of their own, because their class's row lists them; keyed by class."""
COMMON_OPTIONS = {"--config", "--json", "--namespace", "--redis"}
ORDERED_BY_CODE = {"Commands"}
"""Tables whose rows have the code's order. The others keep the page's order, and get new rows at the end."""
GENERATED = {"Codes of doctor", "What is reported"}
"""Tables of which no part is written by hand."""
INTERNAL_VARIABLES = {"CHRONOSD_BENCH_TALLY", "PWD", "PYTHONPATH"}
DJANGO_SETTINGS = {"CHRONOSD_IGNORE_MODULES", "CHRONOSD_IMPORT_URLCONF"}


def tables():
    """Returns the rows that the reference tables must have, keyed by page and then by heading.

    Each table maps a row's leading cells to a default for its description.
    """
    sources = [path.read_text() for path in sorted((ROOT / "chronosd").rglob("*.py"))]
    return {
        "api": {
            "chronosd": _module(chronosd, lambda value: not _is_exception(value)),
            "Exceptions": _module(chronosd, _is_exception),
            **{f"chronosd{name}": _module(import_module(f"chronosd{name}")) for name in MODULES},
            **{name: _members(getattr(chronosd, name)) for name in CLASSES if name != "Inspector"},
        },
        "commands": {
            "Commands": dict(_commands(root_command, [])),
            "Signals": {f"`{caught.name}`": "" for caught in CAUGHT},
            "Environment variables": {f"`{name}`": "" for name in _variables(sources)},
            "Codes of doctor": {f"`{code}`": row.meaning for code, row in CODES.items()},
        },
        "alerts": {"What is reported": _alerts()},
        "architecture": {
            "Redis keys": {  # the page lists only the main keys
                f"`{key}` | {type_}": ""
                for key, type_ in re.findall(r"^``(P:\S+)`` +(\w+)", keys.__doc__, re.M)
                if f"\n| `{key}` |" in DOCUMENTS["architecture"]
            },
        },
    }


def updated(page, sections):
    """The text of a page, with the first table after each heading updated."""
    for heading, wanted in sections.items():
        table = re.search(rf"^#+ {re.escape(heading)}\n.*?^\|---[^\n]*\n((?:\|[^\n]*\n)*)", page, re.M | re.S)
        if heading in GENERATED:
            text = "".join(f"| {cells} | {last} |\n" for cells, last in wanted.items())
            page = page[: table.start(1)] + text + page[table.end(1) :]
            continue
        missing = {_name(cells): (cells, description) for cells, description in wanted.items()}
        rows = [
            (missing.pop(_name(row[2:]))[0], row[:-1].rpartition("|")[2].strip())
            for row in table[1].splitlines()
            if _name(row[2:]) in missing
        ]
        described = dict([*rows, *missing.values()])
        order = wanted if heading in ORDERED_BY_CODE else described
        text = "".join(f"| {cells} | {described[cells]} |\n" for cells in order)
        page = page[: table.start(1)] + text + page[table.end(1) :]
    return page


def _name(cells):
    """Returns the name that identifies a row, without parameters, arguments or options."""
    return re.match(r"`[^ (`]+( [a-z][\w-]*)*", cells)[0]


def _module(module, is_wanted=lambda value: True):
    values = {name: getattr(module, name) for name in module.__all__}
    return dict(_entry(name, value) for name, value in values.items() if is_wanted(value))


def _is_exception(value):
    return inspect.isclass(value) and issubclass(value, BaseException)


def _members(class_):
    hidden = {*INTERNAL_MEMBERS.get(class_.__name__, ()), *DESCRIBED_ELSEWHERE.get(class_.__name__, ())}
    names = [name for name in dir(class_) if not name.startswith("_") and name not in hidden]
    return dict(_entry(name, getattr(class_, name)) for name in names)


def _entry(name, value):
    if inspect.isfunction(value) or inspect.ismethod(value) or name in CONSTRUCTED:
        name += f"({_parameters(value)})"
    elif _is_exception(value):
        pass
    elif dataclasses.is_dataclass(value):
        public = (field.name for field in dataclasses.fields(value) if not field.name.startswith("_"))
        name += f"({', '.join(public)})"
    elif hasattr(value, "_fields"):
        name += f"({', '.join(value._fields)})"
    return f"`{name}`", (inspect.getdoc(value) or "").partition("\n")[0]


def _parameters(function):
    """Returns a function's parameter names, joined by commas. A name ends in ``=`` if it has a default."""
    stars = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    return ", ".join(
        stars.get(parameter.kind, "") + name + ("" if parameter.default is parameter.empty else "=")
        for name, parameter in inspect.signature(function).parameters.items()
        if name not in ("self", "_rejected")
    )


def _commands(command, path):
    context = click.Context(command)
    is_group = isinstance(command, click.Group)
    if path and (not is_group or command.invoke_without_command):
        arguments = [piece for parameter in command.params for piece in parameter.get_usage_pieces(context)]
        options = [
            _long_name(parameter) for parameter in command.params if isinstance(parameter, click.Option)
        ]
        words = [*path, *arguments, *(f"[{option}]" for option in options if option not in COMMON_OPTIONS)]
        yield f"`{' '.join(words).replace('|', ', ')}`", command.get_short_help_str(100)
    for name in command.list_commands(context) if is_group else ():
        yield from _commands(command.get_command(context, name), [*path, name])


def _long_name(option):
    """Returns an option's first long name, or its negation if the option is normally on.

    Its other long names are former names.
    """
    is_on = option.secondary_opts and (option.default is True or callable(option.default))
    return next(name for name in (option.secondary_opts if is_on else option.opts) if name.startswith("--"))


def _variables(sources):
    """Returns the environment variables that the manual must list.

    These are the ones that the code reads or sets by a literal name, and all names that begin with CHRONOSD_.
    """
    pattern = r'(?:environ(?:\.\w+\(|\[)"|"(?=CHRONOSD_\w))([A-Z_]+)"'
    names = {name for source in sources for name in re.findall(pattern, source)}
    return sorted(names - INTERNAL_VARIABLES - DJANGO_SETTINGS)


def _alerts():
    """Returns the codes of doctor, grouped by when alerts report them. The usual case lists none."""
    groups = {}
    for code, row in sorted(CODES.items(), key=lambda item: list(When).index(item[1].when)):
        groups.setdefault(f"{row.when.value}{_condition(row)}", []).append(f"`{code}`")
    listed = {when: ", ".join(codes) for when, codes in groups.items() if when != "at once"}
    return {**listed, "at once": "all other codes"}


def _condition(row):
    """Returns a suffix for a doctor code's row: why alerts never report it, or under which condition."""
    if row.reason:
        return f": {row.reason}"
    if row.urgent_count < math.inf:
        return f", or at once from {row.urgent_count} tasks"
    if row.min_count == ONLY_ERRORS:
        return ", if it is an error"
    return f", if it is an error or counts {row.min_count} tasks" if row.min_count > 1 else ""


if __name__ == "__main__":
    for name, sections in tables().items():
        path = ROOT / "chronosd" / "docs" / f"{name}.md"
        path.write_text(updated(path.read_text(), sections))
