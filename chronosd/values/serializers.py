"""Reads the field types of a model or dataclass, and finds excluded fields and custom serializers."""

from __future__ import annotations

import dataclasses
import inspect
import typing
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any


@lru_cache(maxsize=1024)
def field_hints(owner: Any) -> dict[str, Any]:
    """The types of the fields of a class; empty if they cannot be evaluated."""
    if hasattr(owner, "__pydantic_fields__"):
        return {name: field.annotation for name, field in owner.__pydantic_fields__.items()}
    try:
        return typing.get_type_hints(owner, include_extras=True)
    except Exception:  # an annotation may use names that are local to the function that defined the class
        return {}


@lru_cache(maxsize=4096)
def has_serializer(owner: Any, name: str) -> bool:
    """Whether the application has a custom serializer for the field ``name`` of the class ``owner``."""
    if decorators := getattr(owner, "__pydantic_decorators__", None):
        config = getattr(owner, "model_config", None) or getattr(owner, "__pydantic_config__", {})
        if decorators.model_serializers or config.get("json_encoders"):
            return True
        if any({name, "*"} & set(method.info.fields) for method in decorators.field_serializers.values()):
            return True
    return any(map(_serializes, _parts([*_metadata(owner, name), field_hints(owner).get(name)], set())))


def is_excluded(owner: Any, name: str) -> bool:
    """Whether a field has ``exclude=True``."""
    return any(getattr(item, "exclude", None) is True for item in _metadata(owner, name))


def ignored_serializers(hint: Any, path: str, seen: set[type]) -> Iterator[str]:
    """Yields the paths, such as ``card.number``, of an annotation's serializers that never run.

    chronosd serializes a value without its annotation, so only serializers within a model or a pydantic
    dataclass run. The classes in ``seen`` are skipped.
    """
    from pydantic import PlainSerializer, WrapSerializer

    parts = list(_parts([hint], set()))
    if any(isinstance(part, PlainSerializer | WrapSerializer) for part in parts):
        yield path
    for part in parts:
        owner = typing.get_origin(part) or part
        if _has_plain_fields(owner) and owner not in seen:
            seen.add(owner)
            if _has_serializer_method(owner):
                yield path
            for name, field in field_hints(owner).items():
                yield from ignored_serializers(field, f"{path}.{name}", seen)


def serialized_fields(
    hints: list[Any], seen: set[tuple[type, bool]], in_model: bool = False
) -> Iterator[str]:
    """Yields the fields in these annotations that have an effective serializer, such as ``Account.iban``.

    Serializers run only within a pydantic model or pydantic dataclass.

    Args:
        seen: the classes that were already searched, each with whether its serializers run.
        in_model: whether the annotations are within such a class.
    """
    for part in _parts(hints, set()):
        owner = typing.get_origin(part) or part
        is_model = isinstance(owner, type) and hasattr(owner, "__pydantic_fields__")
        serializes = in_model or is_model
        if not (is_model or _has_plain_fields(owner)) or (owner, serializes) in seen:
            continue
        seen.add((owner, serializes))
        for name, field in field_hints(owner).items() if _complete(owner) else ():
            if serializes and has_serializer(owner, name):
                yield f"{owner.__name__}.{name}"
            else:
                yield from serialized_fields([field], seen, serializes)


def _complete(owner: Any) -> bool:
    """Resolves a model's forward references, as its first use would. Returns whether its fields are final.

    Before that, `field_hints` and `has_serializer` would cache wrong answers.
    """
    if not getattr(owner, "__pydantic_complete__", True):
        from pydantic.dataclasses import rebuild_dataclass

        with suppress(Exception):  # the application gets the error when it uses the class
            if hasattr(owner, "model_rebuild"):
                owner.model_rebuild()
            else:
                rebuild_dataclass(owner)
    return getattr(owner, "__pydantic_complete__", True)


def _has_plain_fields(owner: Any) -> bool:
    """Whether a class may be a TypedDict, a NamedTuple, or a dataclass that is not pydantic's."""
    if not isinstance(owner, type) or hasattr(owner, "__pydantic_serializer__"):
        return False
    return dataclasses.is_dataclass(owner) or issubclass(owner, dict | tuple)


def _has_serializer_method(owner: type) -> bool:
    """Whether a class has a method with pydantic's ``field_serializer`` or ``model_serializer``.

    Older versions of pydantic move the decorator's data from the method to the class, so both are searched.
    """
    decorators = getattr(owner, "__pydantic_decorators__", None)
    if decorators and (decorators.field_serializers or decorators.model_serializers):
        return True
    members = (member for base in owner.__mro__ for member in vars(base).values())
    marks = (inspect.getattr_static(member, "decorator_info", None) for member in members)
    return any(hasattr(mark, "when_used") for mark in marks)  # the mark of a validator has none


def _metadata(owner: Any, name: str) -> list[Any]:
    if field := getattr(owner, "__pydantic_fields__", {}).get(name):
        return [field, *field.metadata]
    return list(getattr(field_hints(owner).get(name), "__metadata__", ()))


def _parts(hints: list[Any], seen: set[int]) -> Iterator[Any]:
    """Yields annotations, and their parameters and metadata. It resolves aliases, which may be recursive."""
    for hint in hints:
        if id(hint) not in seen:
            seen.add(id(hint))
            yield hint
            yield from _parts([*typing.get_args(hint), _aliased(hint)], seen)


def _aliased(hint: Any) -> Any:
    """The type behind a ``NewType`` or a ``type`` statement; None if there is none."""
    try:
        return hint.__supertype__ if isinstance(hint, typing.NewType) else hint.__value__
    except Exception:  # an alias is evaluated only now, and may use names that only a type checker imports
        return None


def _serializes(part: Any) -> bool:
    from pydantic import PlainSerializer, WrapSerializer

    if isinstance(part, PlainSerializer | WrapSerializer):
        return True
    # a type that builds its own schema; every model inherits pydantic's method
    build_schema = getattr(part, "__get_pydantic_core_schema__", None)
    return build_schema is not None and not getattr(build_schema, "__module__", "").startswith("pydantic.")
