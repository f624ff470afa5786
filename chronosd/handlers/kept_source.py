"""Gives every worker of a release the application's modules as the first worker imported them.

So a worker can be replaced while the files on disk are broken, or belong to the next deployment. An import
hook copies each module's source into the release's folder, and later workers import the copy. Libraries are
not kept: their Python files have to match their native code and data.

The folder has an entry for each module, under its name and under a digest of its path, and one for each
search of the disk. An entry is complete or absent, and never changes.
"""

from __future__ import annotations

import hashlib
import io
import linecache
import marshal
import os
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cache, partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from types import CodeType
from typing import Any, NamedTuple, TypeVar

from chronosd.log import get_logger

log = get_logger("chronosd.worker")

_T = TypeVar("_T")
_finder: _Finder | None = None


class _Module(NamedTuple):
    path: str
    found_in: str
    """The entry of the search path that has it; empty if a hook supplied it, as for an editable install."""
    source: bytes


def serve(folder: str, began_at: float, pythonpath: Collection[str], packages: Collection[str]) -> None:
    """Imports the application from ``folder`` from now on, and adds the modules that it lacks.

    Args:
        began_at: when the release was deployed, in Unix seconds.
        pythonpath, packages: folders and top-level names of the application, even if pip installed there.
    """
    global _finder
    with suppress(OSError):  # another worker was first, or storing reports it
        os.mkdir(folder, 0o700)
    _finder = _Finder(folder, began_at, pythonpath, packages)
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _finder)
    # linecache asks a loader only if the file is missing, and filling it in advance would cost memory
    linecache.updatecache = partial(_cache_lines, linecache.updatecache)


def finish_loading() -> None:
    """To be called when the application has loaded: whatever this worker found belongs to the release."""
    if _finder is not None:
        _finder.finish_loading()


def first_result(name: str, search: Callable[[], Iterable[_T]]) -> Iterator[_T]:
    """The results of the release's first complete ``search`` of the disk: strings, or tuples of them."""
    if _finder is not None and (kept := _read(_finder.folder, f"-{name}")) is not None:
        yield from kept
        return
    results = []
    for result in search():
        results.append(result)
        yield result
    if _finder is not None:
        _finder.store(results, f"-{name}")


def source_of(path: str, folder: str = "") -> bytes | None:
    """The kept source of a file, if any. ``folder`` defaults to the folder that this process serves."""
    folder = folder or (_finder.folder if _finder else "")
    kept = _read(folder, _digest(path)) if folder else None
    return None if kept is None else _Module(*kept).source


def _cache_lines(from_disk: Callable[..., list[str]], filename: str, module_globals: Any = None) -> list[str]:
    source = source_of(str(filename))
    if source is None:
        return from_disk(filename, module_globals)
    lines = io.StringIO(decode_source(source).removesuffix("\n") + "\n").readlines()
    linecache.cache[filename] = (len(source), None, lines, filename)  # without a time it never expires
    return lines


@dataclass(eq=False)
class _Finder:
    folder: str
    began_at: float
    pythonpath: Collection[str]
    packages: Collection[str]
    _is_loading: bool = True
    _has_warned: bool = False
    _parents: set[str] = field(default_factory=lambda: {""})
    """The packages whose modules may belong to the application."""
    _skipped: set[str] = field(default_factory=set)
    """Modules that are being searched for, or have been imported: a second import is meant to see an edit."""
    _missing: set[str] = field(default_factory=set)
    _newer: dict[str, _Module] = field(default_factory=dict)
    """Modules that were written after the release began. They are kept only if the application loads."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        if name.rpartition(".")[0] not in self._parents or name in self._skipped or target is not None:
            return None
        search_path = sys.path if path is None else path
        if kept := _read(self.folder, name):
            module = _Module(*kept)
            if not module.found_in or module.found_in in search_path:
                self._parents.add(name)
                return spec_from_file_location(name, module.path, loader=_Loader(name, module.path, module))
        spec = self._find_on_disk(name, path)
        if spec is None or spec.loader is None:
            return self._without_file(name, spec)
        if spec.origin and type(spec.loader) is SourceFileLoader and self._is_application(name, spec.origin):
            if self._is_loading and name in (_read(self.folder, "-missing") or ()):
                # such as a new admin.py, which Django imports if it exists
                raise ModuleNotFoundError(f"No module named {name!r} until the next reload", name=name)
            self._parents.add(name)
            parent = _ancestor(spec.origin, 1)
            spec.loader = _Loader(name, spec.origin, found_in=parent if parent in search_path else "")
        return spec

    def _find_on_disk(self, name: str, path: Any) -> ModuleSpec | None:
        self._skipped.add(name)  # a later finder may ask all others in turn
        try:
            later = sys.meta_path[sys.meta_path.index(self) + 1 :] if self in sys.meta_path else []
            specs = (finder.find_spec(name, path, None) for finder in later if hasattr(finder, "find_spec"))
            return next(filter(None, specs), None)
        finally:
            self._skipped.discard(name)

    def _without_file(self, name: str, spec: ModuleSpec | None) -> ModuleSpec | None:
        """Handles a missing module, and a namespace package, whose directory may have been deleted."""
        self._parents.add(name)
        if spec is not None:
            if self._is_loading:
                self.store(list(spec.submodule_search_locations or ()), f"-namespace-{name}")
        elif (folders := _read(self.folder, f"-namespace-{name}")) and not any(map(os.path.isdir, folders)):
            spec = ModuleSpec(name, None)
            spec.submodule_search_locations = folders
        elif self._is_loading and "." in name:
            self._missing.add(name)
        return spec

    def _is_application(self, name: str, path: str) -> bool:
        root = _ancestor(path, name.count(".") + 1)
        return name.partition(".")[0] in self.packages or root in self.pythonpath or not _has_libraries(root)

    def note_import(self, name: str, module: _Module, *, is_kept: bool) -> None:
        self._skipped.add(name)
        if is_kept:
            return
        with suppress(OSError):
            if os.stat(module.path).st_ctime <= self.began_at:
                self.store(tuple(module), name, _digest(module.path))
                return
        if self._is_loading:  # otherwise a task has generated it, or it is part of the next deployment
            self._newer[name] = module

    def finish_loading(self) -> None:
        self._is_loading = False
        while self._newer:
            name, module = self._newer.popitem()
            self.store(tuple(module), name, _digest(module.path))
        # not a set difference, which would touch every name in sys.modules and so copy shared pages
        self.store([name for name in self._missing if name not in sys.modules], "-missing")

    def store(self, value: Any, *names: str) -> None:
        if os.path.exists(f"{self.folder}/{names[0]}"):
            return
        draft = f"{self.folder}/{names[0]}-{os.getpid()}"
        try:
            with open(draft, "wb") as file:
                marshal.dump(value, file)
            for name in names:
                os.link(draft, f"{self.folder}/{name}")
        except FileExistsError:
            pass  # another worker was first
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                log.warning("cannot keep the source; new workers import it from disk", error=str(error))
        with suppress(OSError):
            os.unlink(draft)


class _Loader(SourceFileLoader):
    """Uses the cached bytecode of an unchanged file, and otherwise compiles the kept source."""

    def __init__(self, name: str, path: str, kept: _Module | None = None, found_in: str = "") -> None:
        super().__init__(name, path)
        self._kept, self._found_in = kept, found_in

    def get_code(self, fullname: str | None) -> CodeType | None:
        kept, self._kept = self._kept, None  # the loader lives as long as its module
        module = kept or _Module(self.path, self._found_in, self.get_data(self.path))
        code = self._code_on_disk(module.source) or self.source_to_code(module.source, self.path)
        if _finder is not None:
            _finder.note_import(self.name, module, is_kept=kept is not None)
        return code

    def _code_on_disk(self, source: bytes) -> CodeType | None:
        with suppress(OSError, SyntaxError, ValueError, EOFError):
            code = super().get_code(self.name)
            if self.get_data(self.path) == source:  # afterwards, because it may be replaced at any moment
                return code
        return None


def _ancestor(path: str, levels: int) -> str:
    """The directory that is so many levels above a module or package."""
    return path.removesuffix("/__init__.py").rsplit("/", levels)[0]


@cache
def _has_libraries(folder: str) -> bool:
    """Whether it is the standard library, or an installer's directory, also of ``pip install --target``."""
    if folder == os.path.dirname(os.__file__) or {"site-packages", "dist-packages"} & {*folder.split("/")}:
        return True
    try:
        return any(name.endswith(".dist-info") for name in os.listdir(folder))
    except OSError:
        return False


def _digest(path: str) -> str:
    return f"-{hashlib.blake2s(path.encode(errors='surrogatepass')).hexdigest()}"


def _read(folder: str, name: str) -> Any:
    try:
        with open(f"{folder}/{name}", "rb", buffering=0) as file:
            return marshal.loads(file.readall())
    except (OSError, ValueError, EOFError):
        return None
