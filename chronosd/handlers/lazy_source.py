"""Adds the application's lazily imported modules to a release's source copy, without running them.

A worker may first use such a module long after the files on disk have been replaced. The modules that it
imports are found from its import statements, and copied too.
"""

import ast
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, resolve_name
from warnings import catch_warnings

from chronosd.handlers import kept_source, lazy_imports


def keep_lazy_modules() -> None:
    """Copies the lazily imported modules, unless another worker of the release has done so.

    Raises:
        SyntaxError: one of them is not valid Python.
    """
    if kept_source.is_serving():
        list(kept_source.first_result("lazy-modules", _keep_all))


def _keep_all() -> Iterator[str]:
    """Copies the modules, and yields each name that was looked up."""
    waiting = lazy_imports.targets()
    search_paths: dict[str, Sequence[str]] = {"": sys.path}
    while waiting:
        name = ""
        for part in waiting.pop().split("."):
            parent, name = name, f"{name}.{part}" if name else part
            if not search_paths[parent] or name in sys.stdlib_module_names:
                break
            if name not in search_paths:
                search_paths[name], imported = _keep(name, search_paths[parent])
                waiting += imported
                yield name


def _keep(name: str, search_path: Sequence[str]) -> tuple[Sequence[str], list[str]]:
    """Copies one module. Returns the folders of its submodules, and the names that it imports."""
    if name in sys.modules:
        return list(getattr(sys.modules[name], "__dict__", {}).get("__path__") or ()), []
    if (spec := _find(name, search_path)) is None:
        return (), []
    if spec.origin is None:  # a namespace package, whose own list of folders needs its parent's import
        folders = [os.path.join(folder, name.rpartition(".")[2]) for folder in search_path]
        folders = list(filter(os.path.isdir, folders))
        kept_source.keep_namespace(name, folders)
        return folders, []
    if not isinstance(spec.loader, SourceFileLoader) or not lazy_imports.is_application(name, spec.origin):
        return (), []
    source = kept_source.source_of(spec.origin) or spec.loader.get_data(spec.origin)
    with catch_warnings(action="ignore"):  # the import itself will warn
        tree = ast.parse(source, spec.origin)
        compile(tree, spec.origin, "exec", dont_inherit=True)  # finds errors such as a misplaced `return`
    kept_source.keep(name, spec.origin, search_path, source)
    submodules = spec.submodule_search_locations or []
    return submodules, list(_imported_names(tree, name if submodules else name.rpartition(".")[0]))


def _find(name: str, search_path: Sequence[str]) -> ModuleSpec | None:
    """Finds a module without importing its package."""
    parent, _, last = name.rpartition(".")
    return PathFinder.find_spec(last, search_path) if parent else find_spec(name)


def _imported_names(tree: ast.AST, package: str) -> Iterator[str]:
    """Yields the dotted name of each module or attribute that a module imports outside its functions."""
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # a relative import outside a package
                module = resolve_name("." * node.level + (node.module or ""), package)
                yield from (f"{module}.{alias.name}" for alias in node.names)
        elif not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.expr):
            yield from _imported_names(node, package)
