"""Finds the settings that stop applying when a function has two kinds, as after it was renamed.

chronos.yaml keeps the old kind with an entry ``old: module:function``. The function's timeout and retry
policy apply to both kinds, but the file's settings for a kind apply only to that kind.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from chronosd.config.priority_queues import named_queues

if TYPE_CHECKING:
    from chronosd.config.schema import Config
    from chronosd.handlers.handler import Handler
    from chronosd.handlers.kind import Declaration
    from chronosd.handlers.schedules import DeclaredSchedule


def lapsed_settings(config: Config, handlers: Mapping[str, Handler]) -> Iterator[tuple[str, str]]:
    """Yields the path and a problem for each limit or override that names only one of a function's kinds."""
    for old, declaration in _renamed(handlers):
        for kind, other in ((old, declaration.kind.name), (declaration.kind.name, old)):
            yield from _limits(config, kind, other)
            yield from _overrides(config, kind, other)


def stale_entries(
    config: Config, handlers: Mapping[str, Handler], schedules: Sequence[DeclaredSchedule]
) -> Iterator[tuple[str, str]]:
    """Yields the path and a warning for each schedule or ``on_dead_letter`` with a function's old kind."""
    for old, declaration in _renamed(handlers):
        yield from _daemon_tasks(config, schedules, old, declaration)


def _renamed(handlers: Mapping[str, Handler]) -> Iterator[tuple[str, Declaration]]:
    """Yields each old kind with its function's declaration, if the new kind is served too."""
    for old, handler in handlers.items():
        declaration = handler.declaration
        if declaration is None or (new := declaration.kind.name) == old:
            continue
        if new in handlers and handlers[new].declaration is declaration:
            yield old, declaration


def _limits(config: Config, kind: str, other: str) -> Iterator[tuple[str, str]]:
    for name, queue in named_queues(config).items():
        if kind in queue.per_kind and other not in queue.per_kind:
            problem = f"does not limit kind {other}, which runs the same function"
            remedy = "add the limit for that kind too (each kind is counted separately)"
            yield f"queues.{name}.per_kind.{kind}", f"{problem}; {remedy}"


def _overrides(config: Config, kind: str, other: str) -> Iterator[tuple[str, str]]:
    for key in sorted(_overridden(config, kind) - _overridden(config, other)):
        problem = f"does not apply to kind {other}, which runs the same function"
        yield f"handlers.{kind}.{key}", f"{problem}; set {key} for that kind too"


def _overridden(config: Config, kind: str) -> set[str]:
    return config.handlers[kind].model_fields_set - {"path"} if kind in config.handlers else set()


def _daemon_tasks(
    config: Config, schedules: Sequence[DeclaredSchedule], old: str, declaration: Declaration
) -> Iterator[tuple[str, str]]:
    # The function's declared options and its schedules in code are found only under the new kind.
    new = declaration.kind.name
    in_code = [schedule.name for schedule in schedules if schedule.config.kind == new]
    options = sorted(name for name in declaration.kind.options if not name.startswith(("queue", "debounce")))
    for path, kind, _ in config.enqueued:
        effects = [f"does not get the declared {', '.join(options)}"] if options else []
        if in_code and path != "on_dead_letter":
            effects.append(f"cannot replace schedule {in_code[0]} in code")
        if kind == old and effects:
            yield (
                f"{path}.kind",
                f"is a previous kind of the function, so this entry {' and '.join(effects)}; write {new}",
            )
    if old in config.schedules and new in in_code:
        yield f"schedules.{old}", f"does not replace the schedule in code, so both fire; rename it to {new}"
