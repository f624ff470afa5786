"""Reads from a function's bytecode whether it assigns a global variable."""

from __future__ import annotations

import dis
import inspect
import sys
from collections.abc import Iterator
from functools import partial
from types import FunctionType, MethodType, ModuleType

_ATTRIBUTE = ("LOAD_ATTR", "LOAD_METHOD")
_KEY = ("LOAD_CONST", "LOAD_SMALL_INT", "LOAD_FAST", "LOAD_FAST_BORROW", "LOAD_GLOBAL")


def assigns_global(receiver: object) -> bool:
    """Whether the function ``receiver`` assigns a global variable, or an attribute or item of one.

    For example, a function that is connected to Celery's signal ``worker_ready`` may load a model that tasks
    need. The application's helper functions that ``receiver`` refers to are searched too.
    """
    first = _function_of(receiver)
    if first is None:
        return False
    functions = [first]
    for function in functions:  # the list grows during the loop
        code = [step for step in dis.get_instructions(function) if step.opname != "EXTENDED_ARG"]
        # A helper's lazy initialization does not count, because a task would trigger it itself.
        if _assigns(code, counts_lazy=function is first):
            return True
        for named in _named_functions(function, code):
            if named not in functions and _is_beside(named, first):
                functions.append(named)
    return False


def _function_of(value: object) -> FunctionType | None:
    # Not isinstance, which would evaluate a lazy object.
    if type(value) is partial:
        value = value.func
    if type(value) is MethodType:
        value = value.__func__
    if type(value) is FunctionType:
        value = inspect.unwrap(value)
    return value if type(value) is FunctionType else None


def _assigns(code: list[dis.Instruction], *, counts_lazy: bool) -> bool:
    read: set[str] = set()
    for index, step in enumerate(code):
        is_store = step.opname == "STORE_GLOBAL"
        if step.opname == "LOAD_GLOBAL":
            uses = (later.opname for later in code[index + 1 :] if later.opname not in _ATTRIBUTE)
            use = next(uses, "")
            is_store = use == "STORE_ATTR" or (use in _KEY and next(uses, "") == "STORE_SUBSCR")
        if is_store and (counts_lazy or step.argval not in read):
            return True
        if step.opname == "LOAD_GLOBAL":
            read.add(step.argval)
    return False


def _named_functions(function: FunctionType, code: list[dis.Instruction]) -> Iterator[FunctionType]:
    """Yields the global functions that a function's bytecode mentions, as ``name`` or ``module.name``."""
    value: object = None
    for step in code:
        if step.opname == "LOAD_GLOBAL":
            value = function.__globals__.get(step.argval)
        elif step.opname in _ATTRIBUTE and type(value) is ModuleType:
            value = vars(value).get(step.argval)
        else:
            value = None
        if named := _function_of(value):
            yield named


def _is_beside(function: FunctionType, receiver: FunctionType) -> bool:
    """Whether ``function`` is application code, and not part of a library.

    The package of the function ``receiver`` counts as the application's, even if it is installed.
    """
    package = str(function.__module__).partition(".")[0]
    if package == str(receiver.__module__).partition(".")[0]:
        return True
    return package not in sys.stdlib_module_names and "-packages/" not in function.__code__.co_filename
