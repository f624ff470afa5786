"""Reduces a type hint to its plain form, so that the way of writing a type changes no behaviour.

`plain_hint` is applied wherever an application's hint is first read. `alternatives` splits a hint into the
types that it allows. No other module handles aliases, type parameters or sentinels.
"""

import sys
import typing
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import NoneType, SimpleNamespace
from typing import Annotated, Any, Literal, NewType, TypeVar, Union, get_args, get_origin

_WRAPPERS = (Union, typing.Required, typing.NotRequired, typing.ReadOnly)


class _Recursive(Exception):
    """The alias in ``args`` contains itself."""


def plain_hint(hint: Any) -> Any:
    """Returns a hint as it would be written without aliases, type parameters and sentinels, at any depth.

    A ``type`` alias or ``NewType`` becomes its value, and an unrestricted type parameter becomes ``Any``. A
    union loses its sentinels, which have no JSON form. The rest is left to pydantic: ``Annotated``, a
    restricted type parameter, the fields of classes, and an alias that is recursive or cannot be evaluated.
    """
    return hint if type(hint) is type else _plain(hint, ())


def alternatives(hint: Any, opened: tuple[Any, ...] = ()) -> Iterator[Any]:
    """Yields the plain types that a hint allows, such as ``int`` and ``NoneType`` for ``int | None``.

    For ``Annotated[T, ...]`` it yields the bare ``Annotated``, and then the alternatives of ``T``. A type
    parameter counts as ``Any``. ``opened`` has the recursive aliases that are being split.
    """
    hint = plain_hint(hint)
    origin, arguments = get_origin(hint), get_args(hint)
    if origin is Annotated:
        yield Annotated
        yield from alternatives(arguments[0], opened)
    elif origin in _WRAPPERS:
        for argument in arguments:
            yield from alternatives(argument, opened)
    elif (value := alias_value(hint)) is hint:
        yield NoneType if hint is None else Any if isinstance(hint, TypeVar) else hint
    elif (origin or hint) not in opened:
        yield from alternatives(value, (*opened, origin or hint))


def nested_alternatives(hint: Any, enclosing: tuple[Any, ...] = ()) -> Iterator[list[Any]]:
    """Yields the `alternatives` of a hint, and of each type among their arguments, such as a list's items."""
    if hint not in enclosing:  # an alias may be recursive
        yield (members := list(alternatives(hint)))
        for member in members:
            for argument in () if get_origin(member) is Literal else get_args(member):
                yield from nested_alternatives(argument, (*enclosing, hint))


def alias_value(hint: Any) -> Any:
    """Returns the value of an alias, with its type arguments filled in; any other hint is returned as is."""
    if isinstance(hint, NewType):
        return hint.__supertype__
    alias = get_origin(hint) or hint
    if type(alias).__name__ != "TypeAliasType":  # typing_extensions has its own class
        return hint
    parameters = alias.__type_params__
    if not all(isinstance(parameter, TypeVar) for parameter in parameters):
        return hint
    try:
        names = {named.__name__: named for named in (alias, *parameters)}
        module = getattr(sys.modules.get(alias.__module__), "__dict__", {})
        holder = SimpleNamespace(__annotations__={"value": alias.__value__})  # the value may contain strings
        value = typing.get_type_hints(holder, module, names, include_extras=True)["value"]
        return _substituted(value, dict(zip(parameters, get_args(hint), strict=False)))
    except Exception:  # an alias is evaluated only now, and may use names that only a type checker imports
        return hint


def _plain(hint: Any, enclosing: tuple[Any, ...]) -> Any:
    if isinstance(hint, TypeVar):
        return hint if hint.__bound__ or hint.__constraints__ or hint.has_default() else Any
    if (alias := get_origin(hint) or hint) in enclosing:
        raise _Recursive(alias)
    # The arguments come first, so that `Many[Many[int]]` does not seem recursive.
    hint = _with_arguments(hint, partial(_plain, enclosing=enclosing))
    if (value := alias_value(hint)) is not hint:
        try:
            return _plain(value, (*enclosing, alias))
        except _Recursive as recursive:
            if recursive.args[0] is not alias:
                raise
    elif alias is Union and any(map(_is_sentinel, members := get_args(hint))):
        return Union[tuple(member for member in members if not _is_sentinel(member)) or members]  # noqa: UP007
    return hint


def _substituted(hint: Any, values: Mapping[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return values.get(hint, hint)
    # A generic model with arguments is a class, for which `get_args` finds none.
    if isinstance(hint, type) and (generic := getattr(hint, "__pydantic_generic_metadata__", None)):
        given = tuple(values.get(parameter, parameter) for parameter in generic["parameters"])
        return typing.cast(Any, hint)[given] if given != generic["parameters"] else hint
    return _with_arguments(hint, partial(_substituted, values=values))


def _with_arguments(hint: Any, convert: Callable[[Any], Any]) -> Any:
    """Converts the types among a hint's arguments. Returns the same object if none of them changes."""
    origin, old = get_origin(hint), get_args(hint)
    if origin is Literal or not old:
        return hint
    new = (convert(old[0]), *old[1:]) if origin is Annotated else tuple(map(convert, old))
    if all(first is second for first, second in zip(old, new, strict=True)):
        return hint
    return origin[new if len(new) > 1 else new[0]]


def _is_sentinel(hint: Any) -> bool:
    """Whether a hint is a sentinel other than pydantic's ``MISSING``, which pydantic validates itself."""
    kind = type(hint)
    is_sentinel = kind.__name__.lower() == "sentinel" and kind.__module__ in ("builtins", "typing_extensions")
    return is_sentinel and hint is not getattr(sys.modules.get("pydantic_core"), "MISSING", None)
