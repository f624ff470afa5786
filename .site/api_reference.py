"""The site's API reference, which mkdocstrings generates from the signatures and docstrings in the source.

The manual's page api.md decides which names are public; a test keeps that page in step with the code. This
module writes one page for each of its sections, and is also the extension that prepares the docstrings.
"""

import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import griffe

API = (Path(__file__).resolve().parent.parent / "chronosd" / "docs" / "api.md").read_text("utf-8")

OPTIONS = (
    "chronosd.broker.tasks.options.EnqueueOptions",
    "chronosd.functions.function.CallOptions",
    "chronosd.functions.decorator.HandlerOptions",
    "chronosd.handlers.kind.DeclarationOptions",
    "chronosd.broker.tasks.options.WorkflowOptions",
    "chronosd.handlers.schedules.NamedScheduleOptions",
    "chronosd.handlers.schedules.StoredScheduleOptions",
)
"""The types of ``**options``. Programs do not import them, so api.md does not list them."""

_FROM_LIBRARIES = {"chronosd.contrib.django.setup"}
_PLUGIN = "chronosd.contrib.pytest_plugin"
"""Programs do not call its fixtures, so their signatures would mislead."""
_SAME_MEMBERS = {"AsyncClient": "Client"}
_ONLY_RETURNED = {"Function", "Enqueued"}
"""Programs get instances of these classes, and never call their constructors."""
_HEADING = re.compile(r"^#{2,3} (.+)\n", re.MULTILINE)
_ROW = re.compile(r"^\| `(\w+).*", re.MULTILINE)
_ROLE = re.compile(r":(?:attr|class|data|exc|func|meth|mod):`(?:~[\w.]*\.)?([^`]+)`")
_LITERAL_BLOCK = re.compile(r"(?P<space>\s*)::\n\n(?P<code>(?P<indent> +).*(?:\n+(?P=indent).*)*)")

_SECTIONS = dict(zip(_HEADING.findall(API), _HEADING.split(API)[2::2], strict=True))


class Page(NamedTuple):
    title: str
    objects: list[str]
    """Their dotted paths."""

    @property
    def file(self) -> str:
        return f"reference/{self.title.lower().replace(' ', '-')}.md"

    @property
    def text(self) -> str:
        if len(self.objects) == 1:  # the object's heading is the page's
            more = ", merge_init_into_class: false" if self.title in _ONLY_RETURNED else ""
            return f"::: {self.objects[0]}\n    options: {{heading_level: 1{more}}}\n"
        options = "    options: {show_bases: true}\n" if self.title == "Exceptions" else ""
        return f"# {self.title}\n" + "".join(f"\n::: {path}\n{options}" for path in self.objects)


def pages() -> Iterator[Page]:
    """Each large class has a page of its own, and so has each module other than ``chronosd``."""
    top_level = _names("chronosd")
    classes = [name for name in top_level if _SAME_MEMBERS.get(name, name) in _SECTIONS]
    yield Page("Functions and values", [f"chronosd.{name}" for name in top_level if name not in classes])
    yield Page("Options", list(OPTIONS))
    for name in classes:
        yield Page(name, [f"chronosd.{name}"])
    yield Page("Exceptions", [f"chronosd.{name}" for name in _names("Exceptions")])
    for module in (title for title in _SECTIONS if title.startswith("chronosd.") and title != _PLUGIN):
        paths = [f"{module}.{name}" for name in _names(module) if name not in top_level]
        yield Page(module, [path for path in paths if path not in _FROM_LIBRARIES])


def _names(section: str) -> list[str]:
    """Those in the section's table with one name per row or, if it has none, all that it names."""
    return _ROW.findall(_SECTIONS[section]) or re.findall(r"`(\w+)[(`]", _SECTIONS[section])


class PublicApi(griffe.Extension):
    """Prepares the public objects for readers who do not have the source."""

    def on_instance(self, *, obj: griffe.Object, **_: Any) -> None:
        obj.labels -= {"class-attribute", "instance-attribute"}
        if obj.docstring is not None:
            obj.docstring.value = _as_markdown(obj.docstring.value)

    def on_package(self, *, pkg: griffe.Module, **_: Any) -> None:
        for path in (path for page in pages() for path in page.objects):
            found = pkg.modules_collection[path]
            found = found.final_target if found.is_alias else found
            if found.is_class:
                _remove_internal_members(found)
                _annotate_attributes(found)
            for function in filter(lambda member: member.is_function, [found, *found.all_members.values()]):
                _show_as_called(function.final_target if function.is_alias else function, pkg)


def _as_markdown(docstring: str) -> str:
    """Replaces the roles and the literal blocks of reStructuredText."""

    def fenced(block: re.Match[str]) -> str:
        colon = "" if block["space"] else ":"
        return f"{colon}\n\n```python\n{textwrap.dedent(block['code'])}\n```"

    return _LITERAL_BLOCK.sub(fenced, _ROLE.sub(r"`\1`", docstring))


def _remove_internal_members(class_: griffe.Class) -> None:
    """A class without a section in api.md is a value, whose fields and properties are all public."""
    section = _SECTIONS.get(_SAME_MEMBERS.get(class_.name, class_.name))
    rows = [row[0] for row in _ROW.finditer(API) if row[1] == class_.name]
    named = set(re.findall(r"\w+", " ".join(re.findall(r"`[^`]+`", " ".join([*rows, section or ""])))))
    parts = [base for base in class_.mro() if base.path.startswith("chronosd.inspector.")]
    for part in (class_, *parts):
        for name, member in list(part.members.items()):
            if not (name in named or name.startswith("_") or (section is None and member.is_attribute)):
                del part.members[name]


def _annotate_attributes(class_: griffe.Class) -> None:
    """An attribute without an annotation has the type of the constructor's parameter of the same name."""
    for parameter in class_.parameters:
        member = class_.members.get(parameter.name)
        if isinstance(member, griffe.Attribute) and member.annotation is None:
            member.annotation = parameter.annotation


def _show_as_called(function: griffe.Function, package: griffe.Module) -> None:
    """Removes from a signature what holds only for the function's implementation."""
    for parameter in function.parameters:
        parameter.default = _value_of(parameter.default, package)
        if function.overloads and str(parameter.annotation) == "Any":
            parameter.annotation = None
    if any(decorator.callable_path == "contextlib.contextmanager" for decorator in function.decorators):
        function.returns = str(function.returns).replace("Iterator", "AbstractContextManager")


def _value_of(default: str | griffe.Expr | None, package: griffe.Module) -> str | griffe.Expr | None:
    """The value in place of a constant's name, and ``...`` for an object that only means "not given"."""
    is_name = isinstance(default, griffe.ExprName | griffe.ExprAttribute)
    if not is_name or not default.canonical_path.startswith("chronosd."):
        return default
    constant = package.modules_collection[default.canonical_path]
    if not (constant.is_attribute and constant.parent.is_module):  # a function, or a member of an enum
        return default
    return "..." if isinstance(constant.value, griffe.ExprCall) else _value_of(constant.value, package)
