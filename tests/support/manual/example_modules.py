"""Writes the examples of README and the manual as a package, for type checkers.

Each example is a module, because a page may use one name for values of different types. The module imports
the names that it does not define: from an earlier example of its page, from chronosd, or from ``given``.
"""

import ast
import builtins
import doctest
import inspect
import re
import symtable
import textwrap
from collections.abc import Iterator
from pathlib import Path

import chronosd
from tests.support.manual.documents import DOCUMENTS

GIVEN = """
from typing import Any
from chronosd import Client

client = Client()

def __getattr__(name: str) -> Any: ...
"""
"""The source of the module ``given``, which supplies the names that the examples use but never define."""
PYRIGHT = "# pyright: standard, reportMissingImports=false, reportMissingModuleSource=false\n"
PYRIGHT_SESSION = "# pyright: reportUnusedExpression=false\n"


def write_examples(package: Path) -> None:
    """Creates the directory, with modules such as ``steps_2.py`` for the second example of a page."""
    package.mkdir()
    (package / "__init__.py").touch()
    (package / "given.py").write_text(PYRIGHT + GIVEN)
    for page, text in DOCUMENTS.items():
        known = {name: f"from chronosd import {name}" for name in chronosd.__all__}
        for number, source in enumerate(_examples(text), 1):
            module = f"{page.replace('-', '_')}_{number}"
            table = symtable.symtable(source, module, "exec")
            defined = {symbol.get_name() for symbol in table.get_symbols() if symbol.is_local()}
            defined -= {*re.findall(r"^(\w+) \+=", source, re.MULTILINE)}  # as in Django's settings
            missing = {*_global_names(table)} - defined - {*dir(builtins), "__file__"}
            imports = "".join(
                known.get(name, f"from .given import {name}") + "\n" for name in sorted(missing)
            )
            (package / f"{module}.py").write_text(PYRIGHT + imports + source)
            known |= {name: f"from .{module} import {name}" for name in defined} | _imports(source)


def _examples(text: str) -> Iterator[str]:
    for language, source in re.findall(r"```(python|pycon)\n(.*?)```", text, re.DOTALL):
        if language == "pycon":
            statements = doctest.DocTestParser().get_examples(source)
            yield PYRIGHT_SESSION + "".join(statement.source for statement in statements)
        elif _awaits(source):
            yield "async def example():\n" + textwrap.indent(source, "    ")
        else:
            yield source


def _awaits(source: str) -> bool:
    code = compile(source, "<example>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    return bool(code.co_flags & inspect.CO_COROUTINE)


def _imports(source: str) -> dict[str, str]:
    """Returns an example's top-level import statements, keyed by each name that they import."""
    statements = [node for node in ast.parse(source).body if isinstance(node, ast.Import | ast.ImportFrom)]
    return {alias.asname or alias.name: ast.unparse(node) for node in statements for alias in node.names}


def _global_names(table: symtable.SymbolTable) -> Iterator[str]:
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global())
    for child in table.get_children():
        yield from _global_names(child)
